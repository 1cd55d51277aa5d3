"""Manages the files next to exported weights: configuration, tokenizer and shard index.

The *source* is the pretrained model given to ``export(like=...)``, whose configuration and
tokenizer are copied into the export. Only process 0 calls these functions.
"""

import contextlib
import json
import os
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from etils import epath

from jdml._checks import refuse
from jdml.models.pretrained.companions import read_companions
from jdml.runtime import storage
from jdml.weight_files.folder import CONFIG, INDEX, ONE_FILE, read_json
from jdml.weights.loading.files import SliceableSource

_EARLIER_CONFIG = f"{CONFIG}.before-export"

_VOCABULARIES = ("vocab.txt", "spiece.model", "sentencepiece.bpe.model", "normalizer.json")
"""Tokenizer files that ``read_companions`` omits, because decoder models do not use them."""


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
    path: Path, source: epath.Path | None, changes: Mapping[str, Any] | None, is_untied: bool
) -> dict[str, bytes]:
    """Returns the contents of the source's configuration and tokenizer files, by file name.

    Args:
      path: The export's destination. If it is a single file, nothing is returned.
      source: The source's folder, if it has one.
      changes: Fields to override in ``config.json``.
      is_untied: Whether the output head is no longer tied to the embedding table.

    Raises:
      ValueError: ``changes`` is given but there is no configuration, or copying would overwrite a
        different file in a folder that holds no model.
    """
    files = {}
    if source is not None and path.suffix != ".safetensors":
        names = (x for x in (CONFIG, *_VOCABULARIES) if (source / x).exists())
        files = {name: (source / name).read_bytes() for name in names} | read_companions(source)
    if changes is not None and CONFIG not in files:
        raise ValueError(
            f"export: config= changes the {CONFIG} that is copied from the source's folder to "
            "the export's, but there is none to copy. Give both as folders, or leave it out."
        )
    if source is not None and CONFIG in files and (changes or is_untied):
        fields = _update_config(read_json(source / CONFIG), changes or {}, is_untied)
        files[CONFIG] = (json.dumps(fields, indent=2) + "\n").encode()
    holds_model = (path / ONE_FILE).exists() or (path / INDEX).exists()
    for name, data in files.items():
        if not holds_model and (path / name).exists() and (path / name).read_bytes() != data:
            raise ValueError(
                f"export: {path / name} belongs to no earlier export, and is not replaced by the "
                "source's; move it, or choose another folder."
            )
    return files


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


def write_files(folder: Path, files: Mapping[str, bytes]) -> list[str]:
    """Writes small files, and ``config.json`` last; returns their names."""
    for name in sorted(files, key=lambda name: name == CONFIG):
        with storage.replacing(folder / name, "wb") as file:
            file.write(files[name])
    if CONFIG in files:
        storage.remove_file(folder / _EARLIER_CONFIG)
    return list(files)


def _move(source: Path, target: Path) -> None:
    if storage.scheme_of(source) is None:
        source.replace(target)  # unlike a copy, this works on a full disk
        return
    with storage.replacing(target, "wb") as file:
        file.write(source.read_bytes())
    storage.remove_file(source)


def set_index_aside(file: Path) -> str | None:
    """Renames a stale shard index, which readers would prefer to ``file``.

    Returns a message for the user, or None if nothing was renamed.
    """
    index = file.parent / INDEX
    if file.name != ONE_FILE or not index.exists():
        return None
    _move(index, file.parent / f"{INDEX}.old")
    return f"{index} would hide the export, and is now {INDEX}.old; its shards are unchanged"
