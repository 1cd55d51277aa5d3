"""Chooses and checks the files next to exported weights, such as configuration and tokenizer.

The source here is the pretrained model given to ``export(like=...)``, whose configuration and
tokenizer are copied into the export. All but ``find_destination`` run only in process 0.
"""

import os
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from etils import epath

from jdml._checks import abridged, refuse
from jdml.models.pretrained.companions import digest_of, read_digests
from jdml.runtime import storage
from jdml.runtime.messages import run_on_rank0
from jdml.weight_files import safetensors
from jdml.weight_files.folder import (
    ABOUT,
    CONFIG,
    INDEX,
    LIBRARY_STEMS,
    ONE_FILE,
    WeightsName,
    as_json,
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
from jdml.weights.exporting.dtypes import correct_dtype_fields
from jdml.weights.exporting.source_format import SourceFormatExport
from jdml.weights.exporting.tied import OUTPUT_HEAD
from jdml.weights.loading.files import SliceableSource
from jdml.weights.loading.quantization import CONFIG_FIELDS

_PRECISIONS = (None, "fp32", "bf16", "fp16")  # the variants that hold the same model

SHARD = "jdml.shard.1"
"""The key in the header of each shard that ``export`` has written. Only those are ever replaced."""


class Destination(NamedTuple):
    """Where an export goes."""

    path: Path  # the file or folder that the user has given
    file: Path  # that of the weights, unless they are split into shards
    replaced: Sequence[Path]  # the existing files of these weights; an index is the last


def find_destination(path: Path, source: SliceableSource | None) -> Destination:
    """Returns the files of an export; raises ``ValueError`` if they must not be overwritten."""
    name = ONE_FILE if source is None else source.file_name.single_file
    file = path if path.suffix == ".safetensors" else path / name

    def list_and_check() -> list[str]:
        replaced = [file] if file.exists() else []
        if path != file and path.is_dir():
            meanings = {x: parse_weights_name(x.name) for x in storage.list_folder(path)}
            replaced = [x for x, found in meanings.items() if found and found.single_file == name]
        _check_keeps_originals(path, file, replaced, source)
        if source is None and replaced and file.name == ONE_FILE:
            _check_keeps_configured_model(replaced[0])
        shards = [x for x in replaced if x != file and x.suffix == ".safetensors"]
        if not (shards and all(map(_is_own_shard, shards))):
            replaced = [x for x in replaced if x == file]
        return [x.name for x in replaced]

    return Destination(path, file, [file.parent / x for x in run_on_rank0(list_and_check)])


def _is_own_shard(file: Path) -> bool:
    return SHARD in safetensors.read_metadata(storage.as_epath(file))


def check_keeps_foreign_shards(destination: Destination, names: Collection[str]) -> None:
    """Raises ``ValueError`` if new shards or their index would overwrite files of no export."""
    for name in names:
        if (file := destination.file.parent / name).exists() and file not in destination.replaced:
            raise ValueError(
                f"export: {file} belongs to a model that export has not written, and is not "
                "replaced; move that model, or choose another folder."
            )


def _check_keeps_originals(
    path: Path, file: Path, replaced: Sequence[Path], source: SliceableSource | None
) -> None:
    """Raises ``ValueError`` if an export to ``path`` would overwrite published weights."""
    if source is not None and source.folder is not None:
        in_folder = path != file and _resolve_path(path) == _resolve_path(source.folder)
        if in_folder or {*map(_resolve_path, replaced)} & {*map(_resolve_path, source.files)}:
            raise ValueError(
                f"export: {path} holds the source of like=, which would be overwritten; choose "
                "another folder."
            )
    # In the hub's cache, a snapshot links to blobs, which every program on the machine shares.
    for link in () if storage.scheme_of(path) else filter(Path.is_symlink, replaced):
        if link.resolve().parent.name == "blobs":
            raise ValueError(
                f"export: {link} is a link into the cache of downloaded models, which would be "
                "overwritten; choose another folder."
            )


def _check_keeps_configured_model(file: Path) -> None:
    """Raises ``ValueError`` if a model's own names would replace those that a config describes."""
    folder = file.parent
    if not (folder / CONFIG).exists():
        return
    framework = safetensors.read_metadata(storage.as_epath(file)).get("format", "flax")
    if framework != "flax" or read_digests_of(file) is not None:
        raise ValueError(
            f"export: {folder} holds a model that its {CONFIG} describes, and could not be loaded "
            "with your model's own names. Pass like=, or choose another folder."
        )


def _resolve_path(path: Path | epath.Path) -> str:
    return str(path) if storage.scheme_of(path) else os.path.realpath(path)


def read_config_files(
    path: Path,
    source: SliceableSource,
    changes: Mapping[str, Any] | None,
    untied: Sequence[tuple[str, str]],
    export: SourceFormatExport,
) -> dict[str, bytes]:
    """Returns the contents of the source's configuration and tokenizer files, by relative path.

    Args:
      path: The export's destination. If it is a single file, nothing is returned.
      source: The source.
      changes: Fields to override in ``config.json``.
      untied: The pairs of embedding tables and output heads that are no longer tied.
      export: The tensors, to which the source's quantization or dtype may no longer apply.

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
    if source.folder is not None and CONFIG in files:
        original = parse_json(files[CONFIG])  # a damaged file is copied, unless it must change
        fields = read_json(source.folder / CONFIG) if original or changes or has_own_head else {}
        correct_dtype_fields(fields, changes or {}, export.float_dtypes)
        fields = _update_config(fields, changes or {}, has_own_head)
        if fields != original:
            files[CONFIG] = as_json(fields)
    if export.is_dequantized:
        files = _without_quantization(files)
    holds_model = bool(files) and any(x.stem in LIBRARY_STEMS for x in list_models(path).values())
    for name in () if holds_model else list_changed_files(path, files):
        if (path / name).exists():
            raise ValueError(
                f"export: {path / name} belongs to no earlier export, and is not replaced by the "
                "source's; move it, or choose another folder."
            )
    return files


def list_changed_files(folder: Path, files: Mapping[str, bytes]) -> list[str]:
    """Returns those of the files that the folder lacks, or has with another content."""
    return [x for x in files if not (folder / x).exists() or (folder / x).read_bytes() != files[x]]


def list_models(folder: Path) -> dict[str, WeightsName]:
    """Returns the entry files in a folder, which need not exist."""
    return list_entry_files(x.name for x in storage.list_folder(folder)) if folder.exists() else {}


def _without_quantization(files: Mapping[str, bytes]) -> dict[str, bytes]:
    """Removes the files and fields by which readers would expect scales."""
    kept = {name: data for name, data in files.items() if name not in QUANTIZATION_FILES}
    for name in kept.keys() & LIBRARY_STEMS.values():
        fields = parse_json(kept[name])
        for level in (fields, fields.get("text_config") or {}):
            for field in level.keys() & CONFIG_FIELDS:
                del level[field]
                kept[name] = as_json(fields)
    return kept


def check_readers_agree(
    file: Path,
    source: SliceableSource,
    files: Mapping[str, bytes],
    untied: Sequence[tuple[str, str]],
    changes: Mapping[str, Any],
) -> None:
    """Raises ``ValueError`` if readers of the folder would not compute what the model does.

    ``file`` gets the weights, and the other arguments are as for :func:`read_config_files`.
    """
    if not files:
        return
    if others := sorted({str(x.parent) for x in source.files if x.parent != source.folder}):
        raise ValueError(
            f"export: the tensors of {abridged(others, 2)} would be written to {file}, where "
            "readers of that folder do not look. Export the part of the model in each folder "
            "separately."
        )
    config = parse_json(files.get(CONFIG, b""))
    for first, second in _list_still_tied(untied, config):
        if changes.get("tie_word_embeddings") is False and OUTPUT_HEAD.search(first):
            continue
        # Two stored tables may also be equal because they were initialized alike.
        if _is_encoder_decoder(config) or not {first, second} <= source.tensors.keys():
            raise ValueError(
                f"export: {first} and {second} differ in the model, but the source ties them, so "
                "its readers would ignore one of the two. Tie them in the model, or export to a "
                ".safetensors file, which gets no configuration."
            )


def _is_encoder_decoder(config: Mapping[str, Any]) -> bool:
    return "d_kv" in config or bool(config.get("is_encoder_decoder"))


def _list_still_tied(
    untied: Sequence[tuple[str, str]], config: Mapping[str, Any]
) -> list[tuple[str, str]]:
    """Returns the pairs that the exported configuration does not untie."""
    # The field unties only the head, and in an encoder-decoder model it has further effects.
    unties_head = config.get("tie_word_embeddings") is False and not _is_encoder_decoder(config)
    return [(a, b) for a, b in untied if not (unties_head and OUTPUT_HEAD.search(a))]


def find_stale_files(
    replaced: Sequence[Path], source: SliceableSource, files: Mapping[str, bytes]
) -> list[str]:
    """Returns the small files that the earlier export wrote, and that the new one does not have."""
    digests = replaced and files and not source.may_lack_files and read_digests_of(replaced[0])
    if not digests or digests.keys() <= files.keys():
        return []
    existing = read_small_files(replaced[0].parent, source.file_name.stem)
    return [x for x in existing if x not in files and digests.get(x) == digest_of(existing[x])]


def read_digests_of(file: Path) -> dict[str, str] | None:
    """Returns the digests of the small files that were exported with these weights, if any."""
    return read_digests(storage.as_epath(file)) if file.exists() else None


def get_folder_warnings(
    file: Path,
    source: SliceableSource,
    files: Mapping[str, bytes],
    untied: Sequence[tuple[str, str]],
    stale: Collection[str],
) -> list[str]:
    """Returns what may keep readers from computing what the model does, but may be intended."""
    if not files:
        return []
    warnings = []
    if tied := _list_still_tied(untied, parse_json(files.get(CONFIG, b""))):
        warnings.append(
            f"{' and '.join(tied[0])} differ in the model, but are equal in the source. If its "
            "readers tie them, they ignore one of the two; then tie them in the model."
        )
    has_vocabulary = not files.keys().isdisjoint(VOCABULARY_FILES)
    if source.may_lack_files and ABOUT in files and not has_vocabulary:
        warnings.append(
            f"the hub cannot be reached, and its cache has no vocabulary of {source.description}, "
            "so the folder gets none. Export again with a connection."
        )
    if foreign := _list_foreign_files(file.parent, {*files, *stale}):
        warnings.append(
            f"{file.parent} also holds {abridged(foreign, 4)}, which readers will use, but which "
            "the source does not have. Remove what does not belong to this model."
        )
    if variants := [x for x in find_other_variants(file) if read_digests_of(file.parent / x)]:
        warnings.append(
            f"{file.parent} also holds {abridged(variants, 3)}, which keeps the weights of an "
            "earlier export. Export it again or remove it."
        )
    return warnings


def set_hiding_files_aside(file: Path, path: Path, has_small_files: bool) -> list[str]:
    """Renames the files that readers would prefer to ``file``; returns messages for the user.

    These are an index beside a file that ``path`` names, an earlier export of another name in the
    folder ``path``, and in a whole model's folder the published weights in another precision.
    """
    own = parse_weights_name(file.name)
    if own is None or own.stem not in LIBRARY_STEMS:
        return []
    # Adapters may lie beside their base model.
    replaces_model = path != file and own.stem != "adapter_model"
    variants = find_other_variants(file) if has_small_files else []
    outdated = [name for name in variants if read_digests_of(file.parent / name) is None]
    if replaces_model:
        outdated += [ONE_FILE, INDEX]
    messages = []
    for name, other in list_models(file.parent).items():
        is_own_index = other == own._replace(is_index=True)
        if name != file.name and (is_own_index or name in outdated):
            (file.parent / name).replace(file.parent / f"{name}.old")
            message = f"{file.parent / name} would hide the export, and is now {name}.old"
            messages.append(message + ("; its shards are unchanged" if other.is_index else ""))
    return messages


def find_other_variants(file: Path) -> list[str]:
    """Returns the entry files beside ``file`` that hold the same model in another precision."""
    own = parse_weights_name(file.name)
    return [
        name
        for name, x in list_models(file.parent).items()
        if own and x.stem == own.stem and x.variant != own.variant and x.variant in _PRECISIONS
    ]


def _list_foreign_files(folder: Path, files: Collection[str]) -> list[str]:
    """Returns the tokenizer's and other settings in a folder that are not among ``files``."""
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
