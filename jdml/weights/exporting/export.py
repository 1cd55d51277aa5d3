"""Writes a model's weights to ``safetensors`` files, for ``jdml.export`` and ``Trainer.export``.

By default, tensors are named after their paths in the model. With ``like=``, the file instead gets
the names, layouts and dtypes of a source, usually the pretrained weights that were loaded, so that
the source's library can read it. Every process must make the same calls.
"""

import dataclasses
import json
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path

import jax

from jdml._checks import abridged
from jdml._typing import PyTree
from jdml.models.adapters import own_model
from jdml.models.pretrained.companions import metadata_of
from jdml.runtime.messages import agree, raising_in_all, run_on_rank0
from jdml.runtime.printable import printable_errors
from jdml.runtime.stopped_runs import exit_if_stopped
from jdml.runtime.storage import as_epath
from jdml.runtime.warn import warn_once_per_job
from jdml.runtime.warning_categories import WeightsWarning
from jdml.runtime.wording import counted
from jdml.step.capture.model_structure import ModelStructure
from jdml.train.privacy import guarantee
from jdml.weight_files.folder import CONFIG, LIBRARY_STEMS, parse_weights_name
from jdml.weight_files.staging import Contents, split_into_files, write_folders
from jdml.weight_files.write_arrays import Tensor, tensor_of
from jdml.weights.exporting.adapters import merge_adapters
from jdml.weights.exporting.checks import (
    check_replaces_no_finite,
    check_values,
    compare_between_processes,
)
from jdml.weights.exporting.dtypes import convert_floats
from jdml.weights.exporting.folder import (
    SHARD,
    Destination,
    check_keeps_foreign_shards,
    check_readers_agree,
    find_destination,
    find_stale_files,
    get_folder_warnings,
    list_changed_files,
    read_config_files,
    set_hiding_files_aside,
)
from jdml.weights.exporting.options import ExportOptions
from jdml.weights.exporting.source_format import SourceFormatExport
from jdml.weights.loading.files import STAGE_LAYERS, SliceableSource
from jdml.weights.loading.matching import TensorMatch
from jdml.weights.loading.opening import open_source
from jdml.weights.model_structure import find_unflipped_kernels
from jdml.weights.names import NamedLeaf, name_leaves

_MAX_FILE_BYTES = 50 * 10**9  # the default of transformers


@printable_errors()
def export_weights(
    form: ModelStructure,
    weights: tuple[PyTree, PyTree],
    path: Path,
    options: ExportOptions,
    *,
    log: Callable[[str], None],
    omitted_fields: Sequence[str] = (),
    stage_layers: Sequence[int] = (),
    is_privacy_void: bool = False,
) -> Path:
    """Writes all weights except the random number state, and returns the path of the file.

    Args:
      form: The model's structure, including its tied weights and LoRA adapters.
      weights: ``(parameters, state)``.
      path: A ``.safetensors`` file, or a folder.
      options: The user's arguments.
      log: Receives messages for the user.
      omitted_fields: The model's top-level fields that are not written.
      stage_layers: The layer counts for which a user-defined pipeline has arranged the weights, if
        any. They are stored in the metadata as ``jdml.stages.1``.
      is_privacy_void: Whether the weights have lost their differential privacy guarantee.
        This is marked in the metadata as ``jdml.guarantee.1``.
    """
    exit_if_stopped("export")
    leaves = name_leaves("export", *weights, form.shared)
    arrays = _get_arrays_by_name(leaves, weights, omitted_fields)
    compare_between_processes(arrays)
    suspects = check_values(arrays, {leaf.name for leaf in leaves if leaf.is_param})
    metadata = {STAGE_LAYERS: json.dumps(stage_layers)} if stage_layers else {}
    if is_privacy_void:
        metadata[guarantee.FORMAT] = guarantee.VOID_MESSAGE
    if options.like is None:
        metadata = _make_model_metadata(form, leaves) | metadata
        destination = find_destination(path, None)
        check_replaces_no_finite(destination.replaced, suspects)
        tensors = {name: tensor_of(name, x) for name, x in arrays.items()}
        if options.dtype is not None:
            tensors |= convert_floats(tensors, options.dtype)
        file, messages = _write(destination, tensors, metadata, {})
    else:
        file, messages = _export_like(
            form, weights, leaves, arrays, suspects, path, options, metadata
        )
    for message in messages:
        log(message)
    return file


def _write(
    destination: Destination,
    tensors: Mapping[str, Tensor],
    metadata: Mapping[str, str],
    files: Mapping[str, bytes],
    stale: Sequence[str] = (),
) -> tuple[Path, list[str]]:
    """Writes the weights and process 0's small files; returns the entry file, and messages."""
    path, file, replaced = destination
    folder = file.parent
    weights = {file.name: dict(tensors)}
    index: dict[str, bytes] = {}
    name = parse_weights_name(file.name)
    # Only transformers and diffusers read shards.
    if path != file and name and LIBRARY_STEMS[name.stem] == CONFIG:
        weights, index = split_into_files(tensors, name, _MAX_FILE_BYTES)
    if index:
        metadata = {**metadata, SHARD: ""}
    run_on_rank0(lambda: check_keeps_foreign_shards(destination, [*weights, *index]))
    earlier = [*(x.name for x in replaced), *stale]
    contents = Contents(as_epath(folder), CONFIG, {}, weights, metadata, earlier)
    # If only one file of weights changes, readers can use the folder all the time.
    if contents.is_staged or run_on_rank0(lambda: list_changed_files(folder, files)):
        contents = contents._replace(small={**files, **index})
    write_folders(contents)
    entry_file = folder / next(iter(index or weights))
    messages = [f"removed the earlier export's {abridged(stale, 4)}"] if stale else []
    messages += run_on_rank0(lambda: set_hiding_files_aside(entry_file, path, bool(files)))
    return entry_file, messages + [f"the export has replaced {x}" for x in replaced[-1:]]


def _get_arrays_by_name(
    leaves: Sequence[NamedLeaf], weights: PyTree, omitted_fields: Sequence[str]
) -> dict[str, jax.Array]:
    arrays = {}
    for leaf, array in zip(leaves, jax.tree.leaves(weights), strict=True):
        if not leaf.is_random and leaf.name.partition("/")[0] not in omitted_fields:
            arrays[leaf.name] = array
    return arrays


def _make_model_metadata(form: ModelStructure, leaves: Sequence[NamedLeaf]) -> dict[str, str]:
    """Returns the file metadata for the facts about the model that tensor names cannot express.

    Each alias of a tied weight maps to the stored name, as in ``safetensors.torch.save_model``.
    ``jdml.keys.1`` lists the pytree keys of each name whose keys contain slashes themselves, and
    ``jdml.adapters.1`` has the rank and alpha of the LoRA adapters.
    """
    metadata = {alias: x.name for x in leaves if not x.is_random for alias in x.aliases}
    if keys := {x.name: x.keys for x in leaves if any("/" in key for key in x.keys)}:
        metadata["jdml.keys.1"] = json.dumps(keys)
    if form.adapters:
        metadata[own_model.VERSION] = json.dumps(form.adapters)
    return metadata | {"format": "flax"}


def _export_like(
    form: ModelStructure,
    weights: tuple[PyTree, PyTree],
    leaves: Sequence[NamedLeaf],
    arrays: Mapping[str, jax.Array],
    suspects: Collection[str],
    path: Path,
    options: ExportOptions,
    metadata: Mapping[str, str],
) -> tuple[Path, list[str]]:
    """Writes the weights in the format of ``options.like``; returns the file, and messages."""

    def open_and_match() -> tuple[SliceableSource, TensorMatch]:
        assert options.like is not None
        source = open_source("export", options.like, leaves)
        if not isinstance(source, SliceableSource):
            raise ValueError(
                f"export: like= is {source.description}, which belongs to a run; give the "
                "safetensors or the name on the hub from which that run was started, or leave "
                "out like=."
            )
        targets = [jax.ShapeDtypeStruct(x.shape, x.dtype) for x in jax.tree.leaves(weights)]
        translation = dataclasses.replace(options.translation, missing_ok=True)
        unflipped = {*form.linen_unflipped_kernels, *find_unflipped_kernels(form.merge(*weights))}
        return source, TensorMatch(
            source, translation, leaves, targets, widens_state=False, unflipped=unflipped
        )

    source, match = raising_in_all(open_and_match, "opening weights")
    destination = find_destination(path, source)
    file = destination.file
    agree("export", "sources", {"tensors": {x: str(info) for x, info in source.tensors.items()}})
    match.quantization.check("export")
    merged = merge_adapters(form, weights, leaves, arrays, source, match, options)
    export = SourceFormatExport(source, match, leaves, merged, arrays, options)
    check_replaces_no_finite(destination.replaced, export.find_tensors(suspects))
    untied = export.find_untied_tables()
    files: dict[str, bytes] = {}  # only process 0 has them

    def read_files() -> list[str]:
        files.update(read_config_files(path, source, options.config, untied, export))
        check_readers_agree(file, source, files, untied, options.config or {})
        return list(files)

    copied = run_on_rank0(read_files)
    stale = run_on_rank0(lambda: find_stale_files(destination.replaced, source, files))
    warnings = export.get_warnings()
    warnings += run_on_rank0(lambda: get_folder_warnings(file, source, files, untied, stale))
    for warning in warnings:
        warn_once_per_job(f"export: {warning}", WeightsWarning)

    header = export.metadata() | (metadata_of(files) if files else {}) | dict(metadata)
    file, messages = _write(destination, export.tensors, header, files, stale)
    summary = (
        f"exported {counted(len(export.tensors), 'tensor')} to {file}, like {source.description}"
    )
    summary += ", with the adapters merged" if len(merged) < len(arrays) else ""
    summary += ", dequantized" if export.is_dequantized else ""
    summary += f"; copied {', '.join(copied)}" if copied else ""
    return file, [summary, *export.get_messages(), *messages]
