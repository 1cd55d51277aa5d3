"""Saves a decoder in a folder that ``transformers`` can load, one tensor at a time.

A *parameter* is an array of the model, and a *tensor* is an array in the files. A parameter that is
stacked over layers or experts may become many tensors, and a tensor may fuse several parameters.
The model's *family* (its architecture in ``transformers``) describes this mapping with a ``Stored``
for each parameter. The *source* is the checkpoint from which the model was loaded.
"""

import contextlib
import functools
import os
import pathlib
import shutil
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from etils import epath
from flax import nnx

from jdml.models.pretrained.companions import check_names, companions_of, metadata_of, replaceable
from jdml.models.pretrained.families import FAMILIES
from jdml.models.pretrained.folder import HEAD, OTHER_MEDIA, Folder, open_folder
from jdml.models.pretrained.to_hf_config import set_field, update_config, write_config
from jdml.models.transformer.decoder import Transformer
from jdml.models.transformer.quantised import Quantised
from jdml.models.transformer.shapes import check_no_worker_dim, check_padding
from jdml.runtime.attendance import require_all_processes
from jdml.runtime.stopped_runs import exit_if_stopped
from jdml.runtime.storage import StorageError
from jdml.runtime.warn import warn
from jdml.runtime.warning_categories import WeightsWarning
from jdml.runtime.wording import format_bytes
from jdml.weight_files.folder import (
    CONFIG,
    INDEX,
    ONE_FILE,
    Place,
    WeightsName,
    as_json,
    list_tensors,
    weight_files,
)
from jdml.weight_files.rounding import Rounding, measure_rounding
from jdml.weight_files.safetensors import DTYPES
from jdml.weight_files.staging import (
    Contents,
    check_finite,
    destination,
    split_into_files,
    write_folders,
)
from jdml.weight_files.tensor_layout import Path, Stored, Tensors, at_path
from jdml.weight_files.write_arrays import Tensor, block_bounds, fetched_tensor, host_copy

_NAME = WeightsName("model", None)
_DTYPES: dict[str, Any] = {"float32": np.float32, "bfloat16": jnp.bfloat16, "float16": np.float16}


class _Part(NamedTuple):
    """A parameter that is (part of) a tensor: its path, and the indices of layer and expert."""

    path: Path
    stored: Stored
    place: tuple[int, ...]


def save_pretrained(
    model: Transformer,
    path: Any,
    *,
    dtype: str | None = None,
    max_file_bytes: int = 5 * 10**9,
    merge_adapters: bool = False,
    files: Mapping[str, str | bytes] | None = None,
    metadata: Mapping[str, str] | None = None,
) -> None:
    """Saves a decoder in Hugging Face's format: ``config.json`` and ``.safetensors`` files.

    A decoder from ``load_pretrained`` is saved in the form of its source. It keeps that
    ``config.json``, changed only where the decoder differs, the names of the tensors, the
    tokenizer, and the tensors that were not loaded, such as those of a vision part. Another decoder
    is saved as the first family that supports its configuration. One tensor at a time is gathered
    and written. Call this on every process; only the first one writes.

    Args:
      model: the decoder, sharded or not. Its ``capacity_factor`` is not saved, because
        ``transformers`` does not drop tokens.
      path: the folder, on a disk or in a bucket; an earlier model in it is replaced once the
        new one is complete. Other files are not touched.
      dtype: ``"float32"``, ``"bfloat16"`` or ``"float16"``. None selects the narrowest dtype that
        represents every parameter exactly; a bfloat16 model that was not trained stays bfloat16.
        ``model.origin.dtype`` is that of the files from which the model was loaded. The decay
        rates and norms of delta-rule layers stay float32 rather than be rounded, and so does a
        tensor that overflows float16.
      max_file_bytes: larger models are split into several files, with an index.
      merge_adapters: whether to add the adapters to each tensor as it is written. Unlike
        ``merge_lora``, this needs no second copy of the model. Quantized kernels are saved with the
        values that the model computes with, which are those that its adapters were trained for.
      files: name → text of small files, which are added to those of the tokenizer or replace them,
        such as ``Tokenizer.files()``. A ``chat_template.jinja`` and its end token are also put into
        the tokenizer's other files and ``config.json``, where llama.cpp's converter reads them.
      metadata: strings for the header of each ``.safetensors`` file.

    Raises:
      ValueError: no family of ``transformers`` supports the decoder (names the fields), ``path`` is
        a file, the dtype is unknown, or the parameters are not finite or have a worker dim.

    Warns:
      WeightsWarning: the source can no longer be read, or other programs need an option.
    """
    require_all_processes("save_pretrained")
    exit_if_stopped("save_pretrained")
    contents = model_contents(model, path, dtype, files, metadata, merge_adapters, max_file_bytes)
    write_folders(contents)


def model_contents(
    model: Transformer,
    path: Any,
    dtype: str | None,
    files: Mapping[str, str | bytes] | None,
    metadata: Mapping[str, str] | None,
    merge_adapters: bool = True,
    max_file_bytes: int = 5 * 10**9,
) -> Contents:
    """Returns the files that ``save_pretrained`` writes; their tensors are gathered lazily."""
    folder, family, config = _checked(model, path, dtype, "save_pretrained")
    check_names(files or (), "save_pretrained", CONFIG, INDEX)
    may_overflow = dtype == "float16"
    dtype, tensors = _tensors(model, family, dtype, merge_adapters)
    if may_overflow and (wide := [name for name, x in tensors.items() if _overflows(x)]):
        tensors |= {name: tensors[name]._replace(dtype=np.dtype(np.float32)) for name in wide}
        dtype = "float32"  # readers convert all tensors to the dtype of the configuration
    # The other processes write nothing, but take part in gathering each tensor.
    if jax.process_index() != 0:
        return Contents(folder, CONFIG, {}, split_into_files(tensors, _NAME, max_file_bytes)[0])
    config, tensors = _as_published(model, family, config, tensors)
    set_field(config, ("dtype", "torch_dtype"), dtype)  # the second name is the older one
    earlier_weights = _list_earlier_weights(folder)
    _check_keeps_media(model, folder, earlier_weights, tensors)
    companions, eos_token_id = companions_of(model.origin, files or {})
    if eos_token_id is not None:
        set_field(config, ("eos_token_id",), eos_token_id)
    small_files, unchanged = replaceable(folder, earlier_weights, companions)
    # A model that brings no tokenizer keeps the one in the folder.
    files_to_remove = [*earlier_weights, INDEX, ONE_FILE, *(unchanged if companions else ())]
    header = {**(metadata or {}), **metadata_of(companions)}
    small_files[CONFIG] = as_json(config)
    weights, index = split_into_files(tensors, _NAME, max_file_bytes)
    return Contents(folder, CONFIG, small_files | index, weights, header, files_to_remove)


def check_export(model: Transformer, path: Any, *, dtype: str | None = None) -> None:
    """Checks before training that ``save_pretrained`` will be able to save the model.

    Nothing is written. Adapters count as merged.

    Args:
      model, path: as for ``save_pretrained``.
      dtype: as for ``save_pretrained``; None counts as float32, which trained weights need.

    Raises:
      ValueError: as ``save_pretrained``.
      OSError: the folder is on a disk that may not be written to, or that has too little space.
    """
    folder = _checked(model, path, dtype, "check_export")[0]
    if "://" in str(folder) or jax.process_index() != 0:
        return
    local = pathlib.Path(folder).absolute()
    nearest = next(place for place in (local, *local.parents) if place.exists())
    if not nearest.is_dir() or not os.access(nearest, os.W_OK):
        raise OSError(f"{folder} cannot be written, because {nearest} is not a writable folder")
    size = model.config.num_params * np.dtype(_DTYPES[dtype or "float32"]).itemsize
    with contextlib.suppress(OSError, ValueError):  # saving warns of a source that is gone
        if source := _open_source(model):
            media = filter(OTHER_MEDIA.search, source.places)
            size += sum(_copied(source.places[name]).nbytes for name in media)
    if (free := shutil.disk_usage(nearest).free) < size:
        raise OSError(
            f"{folder}: the model takes {format_bytes(size)} in {dtype or 'float32'}, but the disk "
            f"has {format_bytes(free)} free; free up space, or choose another folder or dtype"
        )


def _checked(
    model: Transformer, path: Any, dtype: str | None, caller: str
) -> tuple[epath.Path, str, dict[str, Any]]:
    """Validates an export, and returns its folder, model family and ``config.json`` fields."""
    if dtype is not None and dtype not in _DTYPES:
        raise ValueError(f"dtype must be one of {', '.join(_DTYPES)} or None, got {dtype!r}")
    folder = destination(path, caller, CONFIG, "model_type")
    check_no_worker_dim(model, caller)
    check_padding(model, caller, allowed=("vocab",))
    return folder, *write_config(model.config, model.origin.family if model.origin else None)


def _tensors(
    model: Transformer, family: str, dtype: str | None, merge_adapters: bool
) -> tuple[str, dict[str, Tensor]]:
    """The dtype of the export, and the tensors of the decoder under the family's usual names."""
    origin = model.origin
    is_fused = origin is not None and origin.fused_experts and origin.family == family
    layouts = FAMILIES[family].tensors(model.config, is_fused)
    for path, _ in nnx.to_flat_state(nnx.state(model)):
        # A quantized parameter has its codes and scales one level below its path.
        is_quantised = path[:-1] in layouts
        if path not in layouts and not is_quantised and not (merge_adapters and "lora" in path):
            raise ValueError(
                f"save_pretrained: {'/'.join(map(str, path))} is not part of {family}; merge "
                "adapters into the weights with merge_adapters=True or merge_lora, or save them "
                "separately with save_adapters"
            )
    # Parameters that published checkpoints keep in float32 do not affect the choice of dtype. They
    # stay float32, unless the export's dtype is also their narrowest exact one.
    dtype = dtype or _narrowest(model, {path: x for path, x in layouts.items() if not x.is_wide})
    wide = {path: stored for path, stored in layouts.items() if stored.is_wide}
    float32_paths = [path for path in wide if _narrowest(model, {path: wide[path]}) != dtype]
    parts_by_tensor: dict[str, list[_Part]] = {}
    for path, stored in layouts.items():
        for place, name in stored.names.items():
            parts_by_tensor.setdefault(name, []).append(_Part(path, stored, place))
    return dtype, {
        name: fetched_tensor(
            parts[0].stored.shape,
            np.float32 if parts[0].path in float32_paths else _DTYPES[dtype],
            functools.partial(_gather_finite, model, name, parts),
        )
        for name, parts in parts_by_tensor.items()
    }


def _as_published(
    model: Transformer, family: str, config: dict[str, Any], tensors: dict[str, Tensor]
) -> tuple[dict[str, Any], dict[str, Tensor]]:
    """The configuration and the tensors in the form of the model's source, if it has one."""
    origin, notes = model.origin, []
    try:
        if source := _open_source(model):
            return update_config(source.config, model.config), _named_as_in(source, tensors)
    except StorageError:
        raise
    except (OSError, ValueError) as error:
        notes.append(
            f"The format of the source model cannot be preserved ({error}). The export is a new "
            f"{FAMILIES[family].architecture}, with the decoder's tensors alone, and with a "
            "tokenizer only if the source still has one."
        )
    if FAMILIES[family].needs:
        notes.append(FAMILIES[family].needs)
    if notes:
        warn(f"save_pretrained: {' '.join(notes)}", WeightsWarning)
    return config | dict(origin.tokens if origin else ()), tensors


def _open_source(model: Transformer) -> Folder | None:
    """The folder from which the model was loaded; None for a new model or a GGUF file."""
    origin = model.origin
    return None if origin is None or origin.path.endswith(".gguf") else open_folder(origin.path)


def _named_as_in(source: Folder, tensors: dict[str, Tensor]) -> dict[str, Tensor]:
    """The tensors under the names of their source, followed by those that were not loaded."""
    names = {name: source.stored_name(name) for name in tensors}
    if missing := [x for name, x in names.items() if x not in source.places and name != HEAD]:
        raise ValueError(f"{source.where} describes a model without {missing[0]}")
    # ``transformers`` takes files without the prefix ``model.`` for a decoder without a head.
    if HEAD in tensors and any(len(x) < len(name) for name, x in names.items()):
        names = {name: name for name in tensors}
    others = {name: _copied(source.places[name]) for name in source.rest({*tensors, HEAD})}
    return {names[name]: x for name, x in tensors.items()} | others


def _copied(place: Place) -> Tensor:
    """Returns a tensor that is copied unchanged from the source checkpoint."""
    if place.entry.dtype not in DTYPES:
        raise ValueError(f"{place.path} has a tensor of the unknown dtype {place.entry.dtype}")
    return fetched_tensor(place.entry.shape, DTYPES[place.entry.dtype], place.read)


def _overflows(tensor: Tensor) -> bool:
    with np.errstate(over="ignore"):
        return not all(np.isfinite(block.astype(tensor.dtype)).all() for block in tensor.blocks())


def _list_earlier_weights(folder: epath.Path) -> list[str]:
    try:
        return [file.name for file in weight_files(folder)] if folder.exists() else []
    except ValueError:  # there is no complete model
        return []


def _check_keeps_media(
    model: Transformer, folder: epath.Path, earlier_weights: list[str], tensors: Iterable[str]
) -> None:
    """Raises if a multimodal model would be replaced by its decoder, for lack of the source."""
    origin = model.origin
    if origin is None or origin.part is None or any(map(OTHER_MEDIA.search, tensors)):
        return
    earlier = list_tensors(folder / name for name in earlier_weights)
    if lost := [name for name, _ in earlier if OTHER_MEDIA.search(name)]:
        raise ValueError(
            f"save_pretrained: the model in {folder} would lose tensors such as {lost[0]}, which "
            f"cannot be copied from {origin.path}; restore that source, or choose another folder"
        )


def _gather_finite(model: Transformer, name: str, parts: list[_Part]) -> np.ndarray:
    return check_finite(name, _gather(model, parts))


def _gather(model: Transformer, parts: list[_Part]) -> np.ndarray:
    """Gathers a tensor from its parts, on the host."""
    first = parts[0].stored
    is_whole = first.part is None and first.rows is None  # the tensor holds nothing else
    out = None if is_whole else np.empty(first.shape, np.float32)
    for path, stored, place in parts:
        without_padding = tuple(slice(stored.split[dim]) for dim in stored.places)
        value = _merge(_value(model, path, place), model, path, place)[without_padding]
        if out is None:
            return value.transpose(np.argsort(stored.places).tolist()).reshape(stored.shape)
        stored.view(out)[...] = value
    assert out is not None
    return out


def _value(model: Transformer, path: Path, place: tuple[int, ...]) -> np.ndarray:
    """A parameter of one layer or expert on the host."""
    parameter = at_path(model, path)
    if isinstance(parameter, Quantised):
        parts = [host_copy(x.get_value(), place) for x in (parameter.codes, parameter.scales)]
        return np.asarray(parameter.decode(*parts))
    return host_copy(parameter.get_value(), place)


def _merge(value: np.ndarray, model: Transformer, path: Path, place: tuple[int, ...]) -> np.ndarray:
    """Returns the :func:`_value` of a parameter with its adapter merged, if it has one."""
    if (lora := _adapter(model, path)) is None:
        return value
    if hasattr(lora, "rows"):  # trained tokens
        value = value.astype(np.float32)
        table = value.T if path[-1] == "kernel" else value
        table[list(lora.ids)] = host_copy(lora.rows.get_value())
        return value
    a, b = (host_copy(x.get_value(), place).astype(np.float32) for x in (lora.a, lora.b))
    merged = np.tensordot(a, np.float32(lora.scale) * b, axes=1)
    merged += value
    return merged


def measure_merged_rounding(model: Transformer, dtype: str) -> Iterator[Rounding]:
    """Compares the change by the adapters with the error of saving it in ``dtype``, in blocks."""
    family, _ = write_config(model.config, model.origin.family if model.origin else None)
    for path, stored in FAMILIES[family].tensors(model.config).items():
        for place in stored.names if _adapter(model, path) else ():
            frozen = _value(model, path, place)
            merged = _merge(frozen, model, path, place)
            for start, stop in block_bounds(len(merged), merged.nbytes):
                yield measure_rounding(merged[start:stop], frozen[start:stop], _DTYPES[dtype])


def _adapter(model: Transformer, path: Path) -> Any:
    """The adapter of a parameter, or None."""
    may_have = path[-1] in ("kernel", "embedding")
    return getattr(at_path(model, path[:-1]), "lora", None) if may_have else None


def _narrowest(model: Transformer, layouts: Tensors) -> str:
    """The narrowest dtype in which every element of these parameters keeps its value."""
    exact = ["bfloat16", "float16"]
    for path, stored in layouts.items():
        for place in stored.names:
            value = _merge(_value(model, path, place), model, path, place)
            with np.errstate(over="ignore"):
                exact = [x for x in exact if np.array_equal(value.astype(_DTYPES[x]), value)]
            if not exact:
                return "float32"
    return exact[0]
