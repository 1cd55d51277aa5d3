"""Manages the files next to exported weights: configuration, tokenizer and shard index.

The *source* is the pretrained model given to ``export(like=...)``, whose configuration and
tokenizer are copied into the export. Only process 0 calls these functions.
"""

import contextlib
import json
import os
import shutil
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from etils import epath

from jdml._checks import abridged, refuse
from jdml.runtime import storage
from jdml.weight_files.folder import (
    ABOUT,
    CONFIG,
    INDEX,
    LIBRARY_STEMS,
    ONE_FILE,
    WeightsName,
    list_entry_files,
    parse_json,
    parse_weights_name,
    read_json,
)
from jdml.weight_files.small_files import (
    MODULES,
    PROCESSING_FILES,
    QUANTIZATION_FILES,
    VOCABULARY_FILES,
    read_small_files,
)
from jdml.weights.exporting.tied import OUTPUT_HEAD
from jdml.weights.loading.files import SliceableSource
from jdml.weights.loading.quantization import CONFIG_FIELDS

_EARLIER_CONFIG = f"{CONFIG}.before-export"
_PRECISIONS = (None, "fp32", "bf16", "fp16")  # the variants that hold the same model


def check_keeps_originals(path: Path, file: Path, source: SliceableSource | None) -> None:
    """Raises ``ValueError`` if an export to ``path`` would overwrite published weights."""
    if source is not None and source.folder is not None:
        in_folder = path != file and _resolve_path(path) == _resolve_path(source.folder)
        if in_folder or _resolve_path(file) in map(_resolve_path, source.files):
            raise ValueError(
                f"export: {path} holds the source of like=, which would be overwritten; choose "
                "another folder."
            )
    # In the hub's cache, a snapshot links to blobs, which every program on the machine shares.
    if not storage.scheme_of(file) and file.is_symlink() and file.resolve().parent.name == "blobs":
        raise ValueError(
            f"export: {file} is a link into the cache of downloaded models, which would be "
            "overwritten; choose another folder."
        )


def _resolve_path(path: Path | epath.Path) -> str:
    return str(path) if storage.scheme_of(path) else os.path.realpath(path)


def read_config_files(
    path: Path,
    source: SliceableSource,
    changes: Mapping[str, Any] | None,
    untied: Sequence[tuple[str, str]],
    is_dequantized: bool,
) -> dict[str, bytes]:
    """Returns the contents of the source's configuration and tokenizer files, by relative path.

    Args:
      path: The export's destination. If it is a single file, nothing is returned.
      source: The source.
      changes: Fields to override in ``config.json``.
      untied: The pairs of embedding tables and output heads that are no longer tied.
      is_dequantized: Whether the source's quantization no longer applies.

    Raises:
      ValueError: ``changes`` is given but there is no configuration, or copying would overwrite a
        different file in a folder that holds no model.
    """
    files = {}
    if source.folder is not None and path.suffix != ".safetensors":
        files = read_small_files(source.folder, source.file_name.stem)
    if changes is not None and CONFIG not in files:
        raise ValueError(
            f"export: config= changes the {CONFIG} that is copied from the source's folder to "
            "the export's, but there is none to copy. Give both as folders, or leave it out."
        )
    has_own_head = any(OUTPUT_HEAD.search(first) for first, _ in untied)
    if source.folder is not None and CONFIG in files and (changes or has_own_head):
        fields = _update_config(read_json(source.folder / CONFIG), changes or {}, has_own_head)
        files[CONFIG] = _format_json(fields)
    if is_dequantized:
        files = _without_quantization(files)
    holds_model = bool(files) and any(x.stem in LIBRARY_STEMS for x in _list_models(path).values())
    for name, data in files.items():
        if not holds_model and (path / name).exists() and (path / name).read_bytes() != data:
            raise ValueError(
                f"export: {path / name} belongs to no earlier export, and is not replaced by the "
                "source's; move it, or choose another folder."
            )
    return files


def _list_models(folder: Path) -> dict[str, WeightsName]:
    """Returns the entry files in a folder, which need not exist."""
    return list_entry_files(x.name for x in storage.list_folder(folder)) if folder.exists() else {}


def _format_json(fields: Mapping[str, Any]) -> bytes:
    return (json.dumps(fields, indent=2) + "\n").encode()


def _without_quantization(files: Mapping[str, bytes]) -> dict[str, bytes]:
    """Removes the files and fields by which readers would expect scales."""
    kept = {name: data for name, data in files.items() if name not in QUANTIZATION_FILES}
    for name in kept.keys() & LIBRARY_STEMS.values():
        fields = parse_json(kept[name])
        for level in (fields, fields.get("text_config") or {}):
            for field in level.keys() & CONFIG_FIELDS:
                del level[field]
                kept[name] = _format_json(fields)
    return kept


def get_folder_warnings(
    file: Path,
    source: SliceableSource,
    files: Mapping[str, bytes],
    untied: Sequence[tuple[str, str]],
) -> list[str]:
    """Returns the reasons for which readers of the folder may not compute what the model does.

    ``file`` gets the weights, and the other arguments are as for :func:`read_config_files`.
    """
    if not files:
        return []
    warnings = []
    config = parse_json(files.get(CONFIG, b""))
    # The field unties only the head, and in an encoder-decoder model it has further effects.
    unties_head = config.get("tie_word_embeddings") is False
    unties_head &= not ("d_kv" in config or config.get("is_encoder_decoder"))
    if tied := [f"{a} and {b}" for a, b in untied if not (unties_head and OUTPUT_HEAD.search(a))]:
        warnings.append(
            f"{abridged(tied, 2, '; ')} differ in the model, but the source ties them, and its "
            "readers may ignore one of the two. Tie them in the model."
        )
    if others := sorted({str(x.parent) for x in source.files if x.parent != source.folder}):
        warnings.append(
            f"the tensors of {abridged(others, 2)} are written to {file}, where readers of that "
            "folder do not look. Export the part of the model in each folder separately."
        )
    has_vocabulary = not files.keys().isdisjoint(VOCABULARY_FILES)
    if source.may_lack_files and ABOUT in files and not has_vocabulary:
        warnings.append(
            f"the hub cannot be reached, and its cache has no vocabulary of {source.description}, "
            "so the folder gets none. Export again with a connection."
        )
    if foreign := _list_foreign_files(file.parent, files):
        warnings.append(
            f"{file.parent} also holds {abridged(foreign, 4)}, which readers will use, but which "
            "the source does not have. Remove what does not belong to this model."
        )
    own = source.file_name
    if stale := [
        name
        for name, x in _list_models(file.parent).items()
        if x.stem == own.stem and x.variant != own.variant and x.variant in _PRECISIONS
    ]:
        warnings.append(
            f"{file.parent} also holds {abridged(stale, 3)}, which keeps its earlier weights. "
            "Remove it, or readers of that variant will ignore the export."
        )
    return warnings


def _list_foreign_files(folder: Path, files: Mapping[str, bytes]) -> list[str]:
    """Returns the tokenizer's and other settings that may be left from another model's export."""
    existing = {path.name for path in storage.list_folder(folder)} if folder.exists() else set()
    return sorted(existing.intersection([*PROCESSING_FILES, MODULES]).difference(files))


def _update_config(
    fields: dict[str, Any], changes: Mapping[str, Any], is_untied: bool
) -> dict[str, Any]:
    """Applies the user's changes, and updates the source's fields that would contradict them."""
    # In T5 and its relatives, which have d_kv, the field also decides whether logits are scaled.
    if is_untied and "d_kv" not in fields and "tie_word_embeddings" not in changes:
        for level in (fields, fields.get("text_config") or {}):
            level["tie_word_embeddings"] = False
    labels = changes.get("id2label")
    if labels is None and isinstance(changes.get("label2id"), Mapping):
        labels = {number: name for name, number in changes["label2id"].items()}
    if isinstance(labels, Mapping):
        if not all(str(number).isdigit() for number in labels):
            refuse("export", "config", changes, "labels with the ids 0, 1, …")
        fields |= {"id2label": labels, "label2id": {name: int(x) for x, name in labels.items()}}
        if "num_labels" in fields:
            fields["num_labels"] = len(labels)
    elif "num_labels" in changes and changes["num_labels"] != len(fields.get("id2label") or ()):
        fields = {name: x for name, x in fields.items() if name not in ("id2label", "label2id")}
    return fields | dict(changes)


@contextlib.contextmanager
def setting_config_aside(weights: Path, files: Mapping[str, bytes]) -> Iterator[None]:
    """Renames an earlier ``config.json``, unless all small files stay as they are.

    Until :func:`write_files` is done, readers then cannot combine new weights with old files. If
    the context fails without having replaced ``weights``, the file is moved back.
    """
    folder = weights.parent
    is_same = all((folder / x).exists() and (folder / x).read_bytes() == files[x] for x in files)
    if is_same or CONFIG not in files or not (folder / CONFIG).exists():
        yield
        return
    version = _read_version(weights)
    _move(folder / CONFIG, folder / _EARLIER_CONFIG)
    try:
        yield
    except BaseException:
        with contextlib.suppress(OSError):  # the first error is the one to report
            # Ctrl-C, or the loss of a bucket's reply, can follow a successful replacement.
            if _read_version(weights) == version:
                _move(folder / _EARLIER_CONFIG, folder / CONFIG)
        raise


def _read_version(file: Path) -> object:
    """Returns a value that changes when the file is created or replaced."""
    if url := storage.url_of(file):
        return storage.list_files(url)
    return (file.stat().st_ino, file.stat().st_mtime_ns) if file.exists() else None


def write_files(folder: Path, files: Mapping[str, bytes]) -> None:
    """Writes small files, and ``config.json`` last."""
    for name in sorted(files, key=lambda name: name == CONFIG):
        if "/" in name:
            (folder / name).parent.mkdir(exist_ok=True)
        with storage.replacing(folder / name, "wb") as file:
            file.write(files[name])
    if CONFIG in files:
        storage.remove_file(folder / _EARLIER_CONFIG)


def remove_leftovers(file: Path, files: Mapping[str, bytes]) -> None:
    """Removes what a killed export has left where this one writes ``file`` and ``files``."""
    storage.remove_drafts([file, *(file.parent / name for name in files)])
    # Its config.json may belong to other weights than the folder's, so it is not moved back.
    if (earlier := file.parent / _EARLIER_CONFIG).exists():
        storage.remove_file(earlier)


def _move(source: Path, target: Path) -> None:
    if storage.scheme_of(source) is None:
        source.replace(target)  # unlike a copy, this works on a full disk
        return
    with storage.replacing(target, "wb") as file, storage.open_file(source) as original:
        shutil.copyfileobj(original, file)
    storage.remove_file(source)


def set_hiding_files_aside(file: Path, path: Path) -> list[str]:
    """Renames the files that readers would prefer to ``file``; returns messages for the user.

    These are a stale shard index, and an earlier export of another name in the folder ``path``.
    """
    own = parse_weights_name(file.name)
    if own is None or own.stem not in LIBRARY_STEMS:
        return []
    # Adapters may lie beside their base model.
    replaces_model = path != file and own.stem != "adapter_model"
    messages = []
    for name, other in _list_models(file.parent).items():
        is_own_index = other == own._replace(is_index=True)
        if is_own_index or (replaces_model and name in {ONE_FILE, INDEX} - {file.name}):
            _move(file.parent / name, file.parent / f"{name}.old")
            message = f"{file.parent / name} would hide the export, and is now {name}.old"
            messages.append(message + ("; its shards are unchanged" if other.is_index else ""))
    return messages
