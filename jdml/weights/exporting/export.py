"""Writes a model's weights to a ``safetensors`` file, for ``jdml.export`` and ``Trainer.export``.

By default, tensors are named after their paths in the model. With ``like=``, the file instead gets
the names, layouts and dtypes of a *source*, usually the pretrained weights that were loaded, so
that the source's library can read it. Every process must make the same calls.
"""

import contextlib
import dataclasses
import json
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from pathlib import Path

import jax

from jdml._checks import abridged
from jdml._typing import PyTree
from jdml.models.adapters import own_model
from jdml.models.pretrained.companions import metadata_of
from jdml.runtime.messages import agree, raising_in_all, run_on_rank0
from jdml.runtime.printable import printable_errors
from jdml.runtime.stopped_runs import exit_if_stopped
from jdml.runtime.warn import warn_once_per_job
from jdml.runtime.warning_categories import WeightsWarning
from jdml.train.privacy import guarantee
from jdml.weight_files.folder import ONE_FILE
from jdml.weight_files.write_arrays import Tensor, tensor_of, write_safetensors
from jdml.weights.exporting.adapters import merge_adapters
from jdml.weights.exporting.checks import (
    check_replaces_no_finite,
    check_values,
    compare_between_processes,
)
from jdml.weights.exporting.folder import (
    check_keeps_configured_model,
    check_keeps_originals,
    check_readers_agree,
    find_stale_files,
    get_folder_warnings,
    read_config_files,
)
from jdml.weights.exporting.options import ExportOptions
from jdml.weights.exporting.replacing import (
    remove_leftovers,
    replacing_small_files,
    set_hiding_files_aside,
)
from jdml.weights.exporting.source_format import SourceFormatExport
from jdml.weights.loading.files import STAGE_LAYERS, SliceableSource
from jdml.weights.loading.matching import TensorMatch
from jdml.weights.loading.opening import open_source
from jdml.weights.model_structure import ModelStructure
from jdml.weights.names import NamedLeaf, name_leaves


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
        file, messages = _export_own_names(arrays, suspects, path, metadata)
    else:
        file, messages = _export_like(
            form, weights, leaves, arrays, suspects, path, options, metadata
        )
    for message in messages:
        log(message)
    return file


def _export_own_names(
    arrays: Mapping[str, jax.Array],
    suspects: Collection[str],
    path: Path,
    metadata: Mapping[str, str],
) -> tuple[Path, list[str]]:
    """Writes the arrays under the model's names; returns the file, and messages for the user."""
    file = path if path.suffix == ".safetensors" else path / ONE_FILE
    run_on_rank0(lambda: check_keeps_originals(path, file, None))
    run_on_rank0(lambda: check_keeps_configured_model(file))
    check_replaces_no_finite(file, suspects)
    tensors = {name: tensor_of(name, x) for name, x in arrays.items()}
    return file, _write(path, file, tensors, metadata, {})


def _write(
    path: Path,
    file: Path,
    tensors: Mapping[str, Tensor],
    metadata: Mapping[str, str],
    files: Mapping[str, bytes],
    stale: Sequence[str] = (),
) -> list[str]:
    """Writes the weights and process 0's small files, and returns messages for the user."""
    messages = [f"removed the earlier export's {abridged(stale, 4)}"] if stale else []

    @contextlib.contextmanager
    def around_commit() -> Iterator[None]:
        with replacing_small_files(file, files, stale):
            yield
            messages.extend(set_hiding_files_aside(file, path, has_small_files=bool(files)))

    is_replaced = run_on_rank0(file.exists)
    run_on_rank0(lambda: remove_leftovers(file, files))
    write_safetensors(file, tensors, metadata, around_commit)
    return messages + ([f"the export has replaced {file}"] if is_replaced else [])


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
        return source, TensorMatch(source, translation, leaves, targets, widens_state=False)

    source, match = raising_in_all(open_and_match, "opening weights")
    file = path if path.suffix == ".safetensors" else path / source.file_name.single_file
    run_on_rank0(lambda: check_keeps_originals(path, file, source))
    agree("export", "sources", {"tensors": {x: str(info) for x, info in source.tensors.items()}})
    match.check_unambiguous(form.merge(*weights))
    merged = merge_adapters(form, weights, leaves, arrays, source, match, options)
    export = SourceFormatExport(source, match, leaves, merged, options)
    check_replaces_no_finite(file, export.find_tensors(suspects))
    untied = export.find_untied_tables()
    files: dict[str, bytes] = {}  # only process 0 has them

    def read_files() -> list[str]:
        files.update(read_config_files(path, source, options.config, untied, export))
        check_readers_agree(file, source, files, untied, options.config or {})
        return list(files)

    copied = run_on_rank0(read_files)
    stale = run_on_rank0(lambda: find_stale_files(file, source, files))
    warnings = export.get_warnings()
    warnings += run_on_rank0(lambda: get_folder_warnings(file, source, files, untied, stale))
    for warning in warnings:
        warn_once_per_job(f"export: {warning}", WeightsWarning)

    header = export.metadata() | (metadata_of(files) if files else {}) | dict(metadata)
    messages = export.get_messages() + _write(path, file, export.tensors(), header, files, stale)
    if export.rounded:
        warn_once_per_job(
            "export: the source's dtype rounds away most changes of "
            f"{abridged(sorted(export.rounded), 3)}. Load the source in a wider dtype, and export "
            "like that.",
            WeightsWarning,
        )
    summary = f"exported {export.formatted_count} to {file}, like {source.description}"
    summary += ", with the adapters merged" if len(merged) < len(arrays) else ""
    summary += ", dequantized" if export.is_dequantized else ""
    summary += f"; copied {', '.join(copied)}" if copied else ""
    return file, [summary, *messages]
