"""Writes a model's weights to a ``safetensors`` file, for ``jdml.export`` and ``Trainer.export``.

By default, tensors are named after their paths in the model. With ``like=``, the file instead gets
the names, layouts and dtypes of a *source*, usually the pretrained weights that were loaded, so
that the source's library can read it. Every process must make the same calls.
"""

import dataclasses
import json
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

import jax

from jdml._typing import PyTree
from jdml.models.adapters import merge_lora, own_model
from jdml.runtime.messages import agree, raising_in_all, run_on_rank0
from jdml.runtime.warn import warn_once_per_job
from jdml.runtime.warning_categories import WeightsWarning
from jdml.train.privacy import guarantee
from jdml.weight_files.folder import CONFIG, ONE_FILE
from jdml.weight_files.write_arrays import tensor_of, write_safetensors
from jdml.weights.conversion import warn_of_overflow
from jdml.weights.exporting.checks import compare_between_processes, warn_of_non_finite
from jdml.weights.exporting.folder import (
    check_keeps_originals,
    read_config_files,
    set_index_aside,
    setting_config_aside,
    write_files,
)
from jdml.weights.exporting.options import ExportOptions
from jdml.weights.exporting.source_format import SourceFormatExport
from jdml.weights.loading.files import STAGE_LAYERS, SliceableSource
from jdml.weights.loading.matching import TensorMatch
from jdml.weights.loading.opening import open_source
from jdml.weights.model_structure import ModelStructure, split_model
from jdml.weights.names import NamedLeaf, name_leaves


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
    file = path if path.suffix == ".safetensors" else path / ONE_FILE
    leaves = name_leaves("export", *weights, form.shared)
    arrays = _get_arrays_by_name(leaves, weights, omitted_fields)
    compare_between_processes(arrays)
    warn_of_non_finite({x.name: arrays[x.name] for x in leaves if x.is_param and x.name in arrays})
    metadata = {STAGE_LAYERS: json.dumps(stage_layers)} if stage_layers else {}
    if is_privacy_void:
        metadata[guarantee.FORMAT] = guarantee.VOID_MESSAGE
    is_replaced = run_on_rank0(file.exists)
    if options.like is None:
        run_on_rank0(lambda: check_keeps_originals(path, file, None))
        tensors = {name: tensor_of(name, x) for name, x in arrays.items()}
        write_safetensors(file, tensors, _make_model_metadata(form, leaves) | metadata)
        if message := run_on_rank0(lambda: set_index_aside(file)):
            log(message)
        if is_replaced and file.name == ONE_FILE and run_on_rank0((file.parent / CONFIG).exists):
            log(
                f"{file.parent / CONFIG} is unchanged, but the weights now have your model's own "
                "names; pass like= for a folder that transformers reads"
            )
    else:
        for message in _export_like(form, weights, leaves, arrays, path, file, options, metadata):
            log(message)
    if is_replaced:
        log(f"the export has replaced {file}")
    return file


def _get_arrays_by_name(
    leaves: Sequence[NamedLeaf], weights: PyTree, omitted_fields: Sequence[str] = ()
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
    path: Path,
    file: Path,
    options: ExportOptions,
    metadata: Mapping[str, str],
) -> list[str]:
    """Writes the weights in the format of ``options.like``, and returns messages for the user."""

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
    run_on_rank0(lambda: check_keeps_originals(path, file, source))
    agree("export", "sources", {"tensors": {x: str(info) for x, info in source.tensors.items()}})
    merges = bool(form.adapters) and not source.adapters
    if merges:
        arrays = _merge_adapters(form, weights, arrays)
    export = SourceFormatExport(source, match, leaves, arrays, options)
    files: dict[str, bytes] = {}
    is_untied = export.has_untied_head()
    run_on_rank0(
        lambda: files.update(read_config_files(path, source.folder, options.config, is_untied))
    )
    for warning in (
        *match.get_layout_warnings(form.merge(*weights)),
        *export.get_layout_warnings(),
    ):
        warn_once_per_job(f"export: {warning}", WeightsWarning)
    messages = export.get_messages() + run_on_rank0(export.get_duplicate_messages)
    metadata = export.metadata() | dict(metadata)
    write_safetensors(file, export.tensors(), metadata, lambda: setting_config_aside(file, files))
    if message := run_on_rank0(lambda: set_index_aside(file)):
        messages.append(message)
    copied = run_on_rank0(lambda: write_files(path, files))
    remedy = "Load the source in a wider dtype, and export like that."
    warn_of_overflow("export", run_on_rank0(lambda: sorted(export.overflowed)), remedy)
    summary = f"exported {export.formatted_count} to {file}, like {source.description}"
    summary += ", with the adapters merged" if merges else ""
    summary += f"; copied {', '.join(copied)}" if copied else ""
    return [summary, *messages]


def _merge_adapters(
    form: ModelStructure, weights: tuple[PyTree, PyTree], arrays: Mapping[str, jax.Array]
) -> dict[str, jax.Array]:
    """Returns the arrays by name, with the LoRA adapters merged into their base weights.

    This is needed if the source has no adapters, because its readers would ignore them.
    """
    merged_form, *merged = split_model(merge_lora(form.merge(*weights)))
    merged_arrays = _get_arrays_by_name(
        name_leaves("export", merged[0], merged[1], merged_form.shared), merged
    )
    if untied := sorted(merged_arrays.keys() - arrays.keys()):
        raise ValueError(
            f"export: merging the adapters unties {untied[0]}. Pass merge_lora(model) to "
            "jdml.export."
        )
    return merged_arrays
