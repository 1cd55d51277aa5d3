"""Converts what a training loop passes to ``Checkpointer.save``, or refuses it in that call.

The writer runs in the background, where an error would surface only after the loop has moved on.
"""

import json
from collections.abc import Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from jdml._checks import refuse
from jdml.sharding.multihost.arrays import is_global, is_key, put_local_shards


def to_step_number(caller: str, step: Any) -> int:
    """Converts an integer, or a counter such as ``optimizer.step``, which may have a worker dim."""
    if isinstance(step, nnx.Variable):
        step = step.get_value()
    if not jax.tree_util.all_leaves([step]):
        raise ValueError(
            f"{caller}: the step is a {type(step).__name__}; pass its number first, as in "
            "save(step, state)."
        )
    if isinstance(step, jax.Array) and step.is_deleted():
        raise ValueError(
            f"{caller}: the step's number was donated and no longer exists; take it from the state "
            "that the training step returned."
        )
    copies = [shard.data for shard in step.addressable_shards] if is_global(step) else [step]
    values = np.unique(jax.device_get(copies))
    if values.dtype.kind not in "iu" or values.size != 1:
        refuse(caller, "step", values.squeeze().tolist(), "one integer")
    return int(values[0])


def to_step_number_without_waiting(caller: str, step: Any) -> int | None:
    """Like :func:`to_step_number`, but returns None for a counter that is on the devices."""
    if isinstance(step, int):
        return step
    if isinstance(step, nnx.Variable):
        step = step.get_value()
    if isinstance(step, jax.core.Tracer):
        raise ValueError(f"{caller} cannot be traced; call it in the loop, after the step.")
    if not isinstance(step, np.generic | np.ndarray | jax.Array) or step.dtype.kind not in "iu":
        refuse(caller, "step", step, "an integer, or a counter such as optimizer.step")
    return None if isinstance(step, jax.Array) else to_step_number(caller, step)


def to_arrays(named: Mapping[str, Any]) -> dict[str, jax.Array]:
    """Returns the arrays to save by their paths; those of a host become arrays of all processes."""
    with jax.set_mesh(None):
        return {path: _to_array(f"leaf {path!r} of the state", x) for path, x in named.items()}


def _to_array(name: str, leaf: Any) -> jax.Array:
    if isinstance(leaf, int | float | complex | np.generic | np.ndarray):
        leaf = _copy_to_device(name, np.asarray(leaf))
    if not isinstance(leaf, jax.Array) or isinstance(leaf, jax.core.Tracer):
        raise ValueError(
            f"{name} is a {type(leaf).__name__}, not an array or a number; convert it, or pass it "
            "as `data` if it is not part of the training state."
        )
    if leaf.is_deleted():
        raise ValueError(
            f"{name} was donated to a step and no longer exists; save the state that the step "
            "returned."
        )
    if not leaf.size and is_key(leaf):
        raise ValueError(f"{name} is an empty array of keys, which cannot be saved; leave it out.")
    if jax.process_count() == 1 or is_global(leaf):
        return leaf
    if not leaf.is_fully_replicated:
        raise ValueError(
            f"{name} is sharded over the devices of this process alone; place it on the mesh of "
            "all processes (jax.device_put with a NamedSharding)."
        )
    return put_local_shards(leaf, NamedSharding(Mesh(np.array(jax.devices()), "devices"), P()))


def _copy_to_device(name: str, values: np.ndarray) -> jax.Array:
    """Converts host values as ``jax.jit`` would, unless they overflow its 32-bit types."""
    if values.dtype != bool and not jnp.issubdtype(values.dtype, jnp.number):
        raise ValueError(
            f"{name} has the dtype {values.dtype}, which JAX lacks; pass it as `data`."
        )
    dtype = jax.dtypes.canonicalize_dtype(values.dtype)
    # This copies, so the loop may overwrite its array while the checkpoint is being written.
    converted = values.astype(dtype)
    if converted.dtype != values.dtype and _holds_counts(values) and (converted != values).any():
        raise ValueError(f"{name} does not fit JAX's {dtype}; pass it as `data` instead.")
    return jnp.asarray(converted)


def _holds_counts(values: np.ndarray) -> bool:
    """Checks for whole numbers, which must not be rounded. The record has scalar floats exactly."""
    if values.dtype.kind != "f" or values.ndim == 0:
        return values.dtype.kind in "iu"
    return bool(np.all((values == np.round(values)) & (np.abs(values) <= 2**53)))


def to_json(data: Any) -> Any:
    """Returns ``data`` as a restore will, with Python numbers in place of scalar arrays."""

    def convert(value: Any) -> Any:
        # Larger arrays are refused, because they are usually an optimizer's misplaced state.
        if getattr(value, "shape", None) == () and hasattr(value, "item") and not is_key(value):
            return value.item()
        raise TypeError(f"it holds a value of type {type(value).__name__}")

    try:
        return json.loads(json.dumps(data, default=convert))
    except (TypeError, ValueError) as error:
        raise ValueError(
            f"data must be JSON (numbers, strings, lists, dicts): {error}. Pass all parts of the "
            "state in one tuple, as in save(step, (model, optimizer)), and convert an array of "
            "the data position with tolist()."
        ) from error


def to_metrics(metrics: Any) -> dict[str, float]:
    """Returns the metrics as Python floats."""
    if not isinstance(metrics, Mapping | None):
        refuse("save", "metrics", metrics, "a dict such as {'loss': loss}")
    numbers = {}
    for name, value in (metrics or {}).items():
        try:
            numbers[str(name)] = float(value)
        except TypeError, ValueError:
            shape = getattr(value, "shape", None)
            kind = f"an array of shape {shape}" if shape else f"a {type(value).__name__}"
            raise ValueError(
                f"save: the metric {name!r} is {kind}; pass one number, such as a mean."
            ) from None
    return numbers
