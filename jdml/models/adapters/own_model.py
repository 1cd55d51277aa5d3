"""Saves and loads the LoRA adapters of a user-defined NNX model, as one ``safetensors`` file.

Tensors have the names of ``Trainer.export``, such as ``attention/query/lora/a``. The metadata has
the ``version``, and ``adapters``: JSON with the ``rank`` and ``alpha`` of each layer's path. It
also describes the weights that the file lacks; see ``base.py``.
"""

import functools
import json
import re
from collections.abc import Mapping
from typing import Any

import numpy as np
from etils import epath
from flax import nnx

from jdml._checks import abridged
from jdml.models.adapters import base, lora
from jdml.models.adapters.layers import can_adapt, modules_of
from jdml.models.adapters.tokens import TokenRows
from jdml.models.pretrained.companions import check_names
from jdml.runtime import bounded_json
from jdml.runtime.storage import as_epath
from jdml.sharding.multihost.arrays import is_key, to_host
from jdml.weight_files import safetensors
from jdml.weight_files.folder import Place
from jdml.weight_files.staging import Contents, check_finite
from jdml.weight_files.write_arrays import fetched_tensor

FILE = "adapters.safetensors"
VERSION = "jdml.adapters.1"


def contents(
    model: nnx.Module,
    path: Any,
    files: Mapping[str, str | bytes],
    metadata: Mapping[str, str],
    include: str | None,
) -> Contents:
    """Returns the files that ``save_adapters`` writes for a user-defined model."""
    file = _file_of(path)
    if file.parent.exists() and not file.parent.is_dir():
        raise ValueError(f"save_adapters: {file.parent} is a file; expected the path of a folder")
    if file.exists() and "adapters" not in safetensors.read_metadata(file):
        raise ValueError(f"save_adapters: {file} is not an adapter file; choose another path")
    lora.check_factors(model, "save_adapters")
    check_names(files, "save_adapters")
    header = _header(model, metadata)
    variables = _saved_variables(model, include)
    header |= base.describe_base(model, variables)
    tensors = {
        name: fetched_tensor(x.shape, x.dtype, functools.partial(_fetch, name, x))
        for name, x in variables.items()
    }
    small = {name: x.encode() if isinstance(x, str) else x for name, x in files.items()}
    return Contents(file.parent, file.name, small, {file.name: tensors}, header)


def _fetch(name: str, variable: nnx.Variable) -> np.ndarray:
    values = to_host(variable.get_value())
    if lora.TRAINED in f"/{name}":
        return check_finite(name, values)
    if isinstance(variable, nnx.Param) and np.isnan(values).any():  # a mask may be infinite
        return check_finite(name, values)
    return values


def settings_of(model: nnx.Module) -> dict[str, dict[str, float]]:
    """Returns each adapter's ``rank`` and ``alpha`` by layer path; no array stores the alpha."""
    adapters = {}
    for path, layer in lora.adapted_layers(model):
        rank = layer.lora.a.shape[-1]
        adapters[path] = {"rank": rank, "alpha": float(layer.lora.scale * rank)}
    return adapters


def _header(model: nnx.Module, metadata: Mapping[str, str]) -> dict[str, str]:
    if not (adapters := settings_of(model)):
        raise ValueError(
            f"save_adapters: the {type(model).__name__} has no adapters; expected the model that "
            "add_lora returns, or trainer.model"
        )
    reserved = {"format": "flax", "version": VERSION, "adapters": json.dumps(adapters)}
    for name, value in metadata.items():
        if name in reserved or not isinstance(value, str):
            raise ValueError(
                f"save_adapters: metadata has {name}={value!r}; expected strings, with keys other "
                f"than {', '.join(reserved)}"
            )
    return {**metadata, **reserved}


def _saved_variables(model: nnx.Module, include: str | None) -> dict[str, nnx.Variable]:
    """Returns the adapters, other trained weights, matches of ``include``, and batch statistics.

    Batch statistics are saved because they change even if all weights are frozen.
    """
    variables = _variables(model)
    if rows := [path for path, x in modules_of(model) if isinstance(x, TokenRows)]:
        raise ValueError(
            f"save_adapters: {rows[0]} has trained tokens, which need PEFT's format; pass the "
            "Transformer inside this model"
        )
    try:
        included = set() if include is None else {x for x in variables if re.search(include, x)}
    except re.error, TypeError:
        raise ValueError(
            f"save_adapters: include={include!r} is not a valid regular expression"
        ) from None
    if include is not None and not included:
        raise ValueError(
            f"save_adapters: include={include!r} matches none of {abridged(list(variables), 8)}"
        )
    included.update(base.find_trained(model))
    return {
        name: x
        for name, x in variables.items()
        if lora.TRAINED in f"/{name}" or name in included or isinstance(x, nnx.BatchStat)
    }


def load[Model: nnx.Module](model: Model, path: Any, check_base: bool) -> Model:
    """A copy of the model with the file's adapters, and with its other tensors."""
    model = lora.without_adapters(model, "load_adapters")
    file = _file_of(path)
    if not file.exists():
        raise ValueError(f"load_adapters: there is no {file}; expected what save_adapters wrote")
    entries, adapters = safetensors.read_header(file), _read_adapters(file)
    layers = {layer_path: layer for layer_path, layer in modules_of(model) if can_adapt(layer)}
    other_variables = {name: x for name, x in _variables(model).items() if name in entries}
    expected_shapes = {name: x.shape for name, x in other_variables.items()}
    for layer_path in adapters.keys() & layers.keys():
        factor_shapes = lora.factor_shapes(layers[layer_path], adapters[layer_path]["rank"])
        expected_shapes.update(zip(_factor_names(layer_path), factor_shapes, strict=True))
    _check_shapes(file, {name: x.shape for name, x in entries.items()}, expected_shapes)
    if check_base:
        base.check_same_base(model, file)

    def read(name: str) -> np.ndarray:
        return Place(file, entries[name]).read()

    for layer_path, settings in adapters.items():
        a, b = map(read, _factor_names(layer_path))
        lora.attach_factors(layers[layer_path], a, b, settings["alpha"] / settings["rank"])
    for name, x in other_variables.items():
        x.set_value(lora.placed(read(name).astype(x.dtype), lora.mesh_sharding(x)))
    base.mark_trained((), [x.get_value() for x in other_variables.values()])
    return model


def _read_adapters(file: epath.Path) -> dict[str, Any]:
    metadata = safetensors.read_metadata(file)
    if "adapters" not in metadata:
        raise ValueError(
            f"load_adapters: {file} was not written by save_adapters; read an export with jdml.load"
        )
    if metadata.get("version") != VERSION:
        raise ValueError(
            f"load_adapters: {file} has the version {metadata.get('version')!r}, but this jdml "
            f"reads {VERSION!r}; upgrade jdml"
        )
    return bounded_json.parse(metadata["adapters"], file)


def _check_shapes(file: epath.Path, saved: dict[str, Any], wanted: dict[str, Any]) -> None:
    differences = [
        f"{name} is {saved.get(name, 'missing')} in the file and "
        f"{wanted.get(name, 'missing')} in the model"
        for name in sorted(saved | wanted)
        if saved.get(name) != wanted.get(name)
    ]
    if differences:
        raise ValueError(
            f"load_adapters: {file} does not match the model: {abridged(differences, 3)}; pass the "
            "model for which the adapters were trained"
        )


def _file_of(path: Any) -> epath.Path:
    path = as_epath(path)
    return path if path.suffix == ".safetensors" else path / FILE


def _factor_names(layer: str) -> list[str]:
    return [f"{layer}/lora/{name}".lstrip("/") for name in "ab"]


def _variables(model: nnx.Module) -> dict[str, nnx.Variable]:
    """The model's own variables by their paths, without random keys."""
    flat = nnx.to_flat_state(nnx.state(model, nnx.Variable, graph=True))
    return {"/".join(map(str, path)): x for path, x in flat if not is_key(x.get_value())}
