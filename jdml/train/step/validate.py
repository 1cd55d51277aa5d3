"""Checks the arguments of ``make_step`` before anything is compiled.

Each function raises ``ValueError`` with a suggested fix.
"""

from collections.abc import Sequence
from typing import Any, NoReturn

import jax
import jax.numpy as jnp
from jax.sharding import Mesh, PartitionSpec

from jdml._checks import check_choice
from jdml._internals.tracing import closes_over_tracer, is_outside_of_traces
from jdml._typing import PyTree
from jdml.aggregate.mean_gradients import MeanGradientsState
from jdml.compiler.gradient_passes.differentiation import WorkerAxis
from jdml.compiler.gradient_passes.frozen import filter_trainable
from jdml.sharding.paths import broadcast_specs, holds_modules, leaves_with_paths
from jdml.sharding.trees.divisibility import entry_to_axes, fit_spec


def normalize_axes(
    workers: WorkerAxis | None, batch_axes: Sequence[str]
) -> tuple[WorkerAxis, tuple[str, ...]]:
    """Returns ``(workers, batch_axes)``, with one worker axis as a string and none as ``()``."""
    if isinstance(batch_axes, str):
        raise ValueError(
            f"make_step: batch_axes={batch_axes!r} is a string; write ({batch_axes!r},)."
        )
    if workers is None:
        return (), tuple(batch_axes)
    if not isinstance(workers, (str, tuple)) or not workers:
        raise ValueError(
            f"make_step: workers={workers!r}; expected a mesh axis, or a tuple of mesh axes, or "
            "None for one program on the whole batch."
        )
    if isinstance(workers, tuple) and len(workers) == 1:
        (workers,) = workers
    return workers, tuple(batch_axes)


def check_axes(mesh: Mesh, workers: WorkerAxis, batch_axes: Sequence[str], zero: int) -> None:
    """Checks the arguments of ``make_step`` that name mesh axes, or shard over them."""
    for axis in (*entry_to_axes(workers), *batch_axes):
        if axis not in mesh.axis_names:
            raise ValueError(
                f"make_step: the mesh has axes {mesh.axis_names}, not {axis!r}. Name one of them, "
                f"or build the mesh with it: make_mesh({{{axis!r}: ..., ...}}). A size of 1 is "
                "fine."
            )
    if len(set(entry_to_axes(workers))) < len(entry_to_axes(workers)):
        raise ValueError(f"make_step: workers={workers!r} names an axis twice.")
    for axis in entry_to_axes(workers):
        if axis in batch_axes:
            raise ValueError(
                f"make_step: batch_axes={tuple(batch_axes)} contains the worker axis {axis!r}, "
                "over which the batch is always sharded. Leave it out."
            )
    check_choice("make_step", "zero", zero, (0, 1, 2, 3))
    if zero and not batch_axes:
        raise ValueError(
            f"make_step: zero={zero} shards over batch_axes, which is empty. It never shards "
            f"over the worker axis {workers!r}, because each worker has a whole model. Build the "
            "mesh with another axis (make_mesh({'data': ..., 'fsdp': ...})) and pass "
            "batch_axes=('fsdp',)."
        )


def reject_local_steps(option: str) -> NoReturn:
    """Raises ``ValueError`` for combining ``local_steps`` with an option that always syncs."""
    raise ValueError(
        f"step: local_steps=True does not work with {option}, or leave out local_steps."
    )


def check_exchange_state(state: Any, params: PyTree) -> None:
    """Checks that the state of ``in_backward`` is that of ``mean_gradients`` with a codec."""
    if isinstance(state, MeanGradientsState):
        structure = jax.tree.structure(state.residual)
        if structure in (jax.tree.structure(()), jax.tree.structure(filter_trainable(params))):
            return
    raise ValueError(
        "make_step: in_backward supports only mean_gradients(...) with a codec, with or without "
        "error feedback. Put a reducer (power_sgd) and other transformations into tx."
    )


def check_model_state(mode: str | None, model_state: PyTree) -> None:
    """Checks that ``init`` gets model state if, and only if, ``make_step`` has a mode for it."""
    num_leaves = len(jax.tree.leaves(model_state))
    # A module without model state gives an empty dict or State, which differs from the default,
    # an empty tuple, and is allowed.
    missing = not num_leaves and isinstance(model_state, tuple)
    is_mismatch = num_leaves > 0 if mode is None else missing
    if is_mismatch:
        raise ValueError(
            f"make_step(model_state={mode!r}), but init got {num_leaves} leaves of model state. "
            "Pass both or neither: 'mean' or 'local' to make_step, and the initial state to init."
        )


def check_params(params: PyTree) -> None:
    """Checks that all leaves are arrays, none is complex, and at least one is floating-point."""
    named = leaves_with_paths(params)
    if not named:
        raise ValueError("init: params has no leaves; expected a pytree of float arrays.")
    for path, x in named:
        dtype = getattr(x, "dtype", None)
        if dtype is None or jnp.issubdtype(dtype, jnp.complexfloating):
            raise ValueError(
                f"init: params leaf {path!r} is {type(x).__name__} of dtype {dtype}; expected an "
                "array that is not complex. Floats are trained, integers and keys stay "
                "unchanged. Pass values that the loss itself updates as model_state. For an "
                "Equinox model, pass the first result of eqx.partition(model, eqx.is_array)."
            )
    if not any(jnp.issubdtype(x.dtype, jnp.floating) for _, x in named):
        path, x = named[0]
        raise ValueError(
            f"init: params leaf {path!r} is {type(x).__name__} of dtype {x.dtype}, and no leaf is "
            "floating point, so there is nothing to train. Pass values that are not trained as "
            "model_state."
        )


def check_no_leaked_tracer(caller: str, step: jax.stages.Traced) -> None:
    """Raises ``ValueError`` for a step that closes over a tracer, which cannot run.

    A rewrite traces the loss, and a custom derivative's rule runs only after that trace has ended.
    """
    if is_outside_of_traces() and closes_over_tracer(step):
        raise ValueError(
            f"{caller}: a custom derivative in the loss closes over a traced array, so the loss "
            "cannot get rematerialization, fused attention or precision=. Pass that array to the "
            "custom_jvp or custom_vjp function as an argument."
        )


def check_specs(params: PyTree, specs: PyTree, mesh: Mesh, workers: WorkerAxis) -> PyTree:
    """Returns one spec per parameter, after checking that none uses a worker axis.

    The specs may have any form that :func:`jdml.sharding.shard` takes.
    """
    try:
        given = broadcast_specs(specs, params, "specs")
    except ValueError as error:
        if not holds_modules(params):
            raise
        # The leaf paths of an NNX module omit any submodule named "value", such as attention's.
        remedy = "Pass the state of nnx.split(model) as params, and merge it in loss_fn."
        raise ValueError(f"{error}. {remedy}") from None
    leaf_specs = [spec or PartitionSpec() for spec in given]
    for (path, x), spec in zip(leaves_with_paths(params), leaf_specs, strict=True):
        where = f"step: params leaf {path!r}"
        for dim, entry in enumerate(spec):
            if shared := [axis for axis in entry_to_axes(entry) if axis in entry_to_axes(workers)]:
                raise ValueError(
                    f"{where}, dim {dim}, is sharded over the worker axis {shared[0]!r}. Each "
                    "worker holds the whole model there: shard over another axis "
                    "(make_mesh({'data': ..., 'fsdp': ...}))."
                )
        fit_spec(where, x.shape, spec, mesh)
    return jax.tree.unflatten(jax.tree.structure(params), leaf_specs)


def check_batches(batches: PyTree, steps_per_call: int) -> None:
    """Checks that every leaf holds one batch for each step of a call."""
    for path, x in leaves_with_paths(batches):
        shape = jnp.shape(x)
        if not shape or shape[0] != steps_per_call:
            raise ValueError(
                f"step: batch leaf {path!r} has shape {shape}; with steps_per_call="
                f"{steps_per_call} it holds a batch for each step, [{steps_per_call}, batch, ...]. "
                f"Stack {steps_per_call} batches along a new dim 0."
            )
