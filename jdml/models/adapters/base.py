"""Relates adapters to their *base*: the weights of the model that their file does not hold.

The file's metadata has a sketch of each such weight, so that ``load_adapters`` notices another
base, but accepts the same one in another dtype, quantization or layout. Weights that a Trainer has
trained together with the adapters belong in the file instead.
"""

import json
import weakref
from collections.abc import Collection
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from etils import epath
from flax import nnx

from jdml._checks import abridged
from jdml.models.adapters.lora import TRAINED
from jdml.models.transformer.decoder import Transformer
from jdml.models.transformer.quantised import Frozen
from jdml.runtime import bounded_json
from jdml.sharding.multihost.arrays import is_abstract
from jdml.sharding.multihost.sketches import ROUNDING, Sketch, eps_of, sketch_arrays
from jdml.weight_files import safetensors

_SKETCHES = "jdml.base.1"

# By id. A mark in the model itself would change its pytree structure.
_trained: weakref.WeakValueDictionary[int, jax.Array] = weakref.WeakValueDictionary()


def mark_trained(params: Any, trained: Any) -> None:
    """Remembers that of the arrays in ``params``, only those in ``trained`` are being trained."""
    for x in jax.tree.leaves(params):
        _trained.pop(id(x), None)
    _trained.update({id(x): x for x in jax.tree.leaves(trained) if isinstance(x, jax.Array)})


def get_weights(model: nnx.Module) -> dict[str, Any]:
    """Returns the parameters other than adapters, and the scales of quantized kernels, by path."""
    weights = {}
    for keys, variable in nnx.to_flat_state(nnx.state(model, (nnx.Param, Frozen), graph=True)):
        path = "/".join(map(str, keys))
        is_codes = isinstance(variable, Frozen) and keys[-1] == "codes"
        value = variable.get_value()
        if isinstance(value, jax.Array | np.ndarray) and not is_codes and TRAINED not in f"/{path}":
            weights[path] = value
    return weights


def find_trained(model: nnx.Module) -> list[str]:
    """Returns the paths of the weights other than adapters that a Trainer has not frozen."""
    return [path for path, x in get_weights(model).items() if id(x) in _trained]


def describe_base(model: nnx.Module, saved: Collection[str]) -> dict[str, str]:
    """Returns the metadata for a file that has the weights ``saved``; call it on every process."""
    return {_SKETCHES: json.dumps(_sketch(model, get_weights(model).keys() - set(saved)))}


def find_other_weights(model: nnx.Module, file: epath.Path) -> list[str]:
    """Returns the weights that differ from those with which a file's adapters were saved."""
    saved = bounded_json.parse(safetensors.read_metadata(file).get(_SKETCHES, "{}"), file)
    is_decoder = isinstance(model, Transformer)
    other = []
    for path, sketch in _sketch(model, saved).items():
        before = Sketch(*saved[path])
        if is_decoder and before.shape != sketch.shape:  # the mesh decides its padding
            continue
        # Published weights are rounded only by a change of dtype. A base into which adapters have
        # been merged may be closer to the original than that.
        is_exact = _get_origin(model) is not None and before.eps == sketch.eps
        if before.differs_from(sketch, ROUNDING if is_exact else None):
            other.append(path)
    return other


def check_same_base(model: nnx.Module, file: epath.Path) -> None:
    """Raises ``ValueError`` if the adapters in a file were saved with other weights."""
    if other := find_other_weights(model, file):
        raise ValueError(
            f"load_adapters: {file} was saved with other values of {abridged(other, 3)}. Pass the "
            "model that the adapters were trained on, with any weights that were trained but not "
            "saved; or check_base=False to transfer them to this one."
        )


def _sketch(model: nnx.Module, paths: Collection[str]) -> dict[str, Sketch]:
    """Sketches those of these weights that have values, at the precision of their source."""
    origin = _get_origin(model)
    if origin and origin.path.endswith(".gguf"):  # the file may be quantized in any way
        return {}
    weights = get_weights(model)
    sketches = sketch_arrays(
        {p: x for p, x in weights.items() if p in paths and not is_abstract(x)}
    )
    source_eps = eps_of(jnp.dtype(origin.dtype)) if origin and origin.dtype else 0.0
    return {path: x._replace(eps=max(x.eps, source_eps)) for path, x in sketches.items()}


def _get_origin(model: nnx.Module) -> Any:
    return model.origin if isinstance(model, Transformer) else None
