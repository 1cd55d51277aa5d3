"""Checks a model and its values before an export writes anything."""

import collections
import functools
import os
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path
from typing import Any

import jax
import numpy as np
from etils import epath
from flax import nnx

from jdml._checks import quoted
from jdml._internals.tracing import is_outside_of_traces
from jdml.runtime.messages import agree, all_gather, run_on_rank0
from jdml.runtime.storage import as_epath
from jdml.runtime.warn import warn_once_per_job
from jdml.runtime.warning_categories import NumericalWarning
from jdml.sharding.multihost.arrays import compute_checksum, format_array_type, is_global
from jdml.sharding.paths import as_pytree, leaves_with_paths
from jdml.train.running.recovery import find_non_finite_paths, has_invalid_values
from jdml.train.saving.worker_states import has_worker_dim
from jdml.train.state import TrainState
from jdml.weight_files import safetensors
from jdml.weight_files.folder import Place
from jdml.weights.model_structure import is_array


def check_model(model: Any) -> None:
    """Raises ``ValueError`` unless the argument of ``jdml.export`` is one model with values."""
    if isinstance(model, str | os.PathLike):
        raise ValueError(
            f"export: the first argument is the path {str(model)!r}; call jdml.export(model, path)."
        )
    if not is_outside_of_traces():
        raise ValueError(
            "export: a file cannot be written inside jit or another transformation; call "
            "jdml.export between steps."
        )
    if isinstance(model, type):
        raise ValueError(f"export: got the class {model.__name__}; pass the trained model.")
    if isinstance(model, TrainState):
        raise ValueError(
            "export: got the whole state of make_step; pass the model, with the parameters from "
            "step.consensus(state)."
        )
    _check_arrays(model)
    _check_has_no_worker_dim(model)
    _check_has_no_optimizer(model)


def _check_arrays(model: Any) -> None:
    leaves = leaves_with_paths(as_pytree(model))
    for path, leaf in leaves:
        if isinstance(leaf, jax.ShapeDtypeStruct):
            raise ValueError(
                f"export: the model has only a shape for {path!r}; pass the trained model, in "
                "place of the result of eval_shape or abstract_state."
            )
        if isinstance(leaf, jax.Array) and leaf.is_deleted():
            raise ValueError(
                f"export: the model's {path!r} was deleted, or donated to a step; pass the model "
                "that the last step has returned or updated."
            )
    if not any(is_array(leaf) or isinstance(leaf, float | jax.Ref) for _, leaf in leaves):
        raise ValueError(
            f"export: the model, a {type(model).__name__}, has no arrays; expected an NNX or "
            "Equinox module, Linen's variables, a TrainState, or a pytree of arrays."
        )


def _check_has_no_worker_dim(model: Any) -> None:
    arrays = list(filter(is_array, jax.tree.leaves(as_pytree(model))))
    stacked = list(filter(has_worker_dim, arrays))
    # With a single worker, a bias of shape [1] looks like a counter with a worker dim.
    if stacked and (len(stacked[0]) > 1 or len(stacked) == len(arrays)):
        raise ValueError(
            "export: the arrays still have the leading dim of jdml.jit(workers=); pass the model "
            "from step.consensus(state)."
        )


def find_optimizer_fields(model: Any) -> tuple[str, ...]:
    """Returns the fields of a ``TrainState``, or of a dict like it, that hold no weights."""
    fields = model if isinstance(model, Mapping) else dir(model)
    return ("opt_state", "step") if "params" in fields and "opt_state" in fields else ()


def _check_has_no_optimizer(model: Any) -> None:
    def is_optimizer(node: Any) -> bool:
        return isinstance(node, nnx.Optimizer) or type(node).__module__.startswith("optax.")

    def is_leaf(node: Any) -> bool:  # a module may refer to its parent, so it is not entered
        return is_optimizer(node) or isinstance(node, nnx.Module)

    omitted_fields = find_optimizer_fields(model)
    for path, node in leaves_with_paths(model, is_leaf):
        if is_optimizer(node) and path.partition("/")[0] not in omitted_fields:
            raise ValueError(
                f"export: the {type(model).__name__} has an optimizer's state at {path!r}; pass "
                "only the model or its parameters. A Checkpointer saves the whole state."
            )


def compare_between_processes(arrays: Mapping[str, Any]) -> None:
    """Raises if the processes have different models, or different copies of an array."""
    if jax.process_count() == 1:
        return
    agree("export", "weights", {name: format_array_type(x) for name, x in arrays.items()})
    checksums = {name: compute_checksum(x) for name, x in arrays.items() if not is_global(x)}
    by_process = all_gather(checksums, "its weights")
    if differing := [name for name in checksums if len({x[name] for x in by_process}) > 1]:
        raise ValueError(
            f"export: the processes have different values of {quoted(differing)}. Average them, or "
            "choose those of process 0 with multihost_utils.broadcast_one_to_all."
        )


def check_values(arrays: Mapping[str, Any], params: Collection[str]) -> list[str]:
    """Raises if a parameter has a NaN; returns the arrays whose values may or may not be intended.

    These are infinite parameters, as which a plain pytree also holds its masks, and state with a
    NaN. Infinite state, such as a running minimum, is ordinary.
    """
    suspects = _find_non_finite({name: x for name, x in arrays.items() if name in params}, "params")
    if broken := _find_non_finite({name: arrays[name] for name in suspects}, "state"):
        raise ValueError(
            f"export: the weights {quoted(broken)} have NaNs, so nothing was written. Restore an "
            "earlier checkpoint, or keep these weights with a Checkpointer."
        )
    state = {name: x for name, x in arrays.items() if name not in params}
    return suspects + _find_non_finite(state, "state")


def _find_non_finite(arrays: Mapping[str, Any], kind: str) -> list[str]:
    """Returns the arrays that have a NaN, or an infinity if ``kind`` is ``"params"``."""
    names = []
    # One program can check only arrays that are on the same devices.
    by_placement: dict[Any, dict[str, jax.Array]] = collections.defaultdict(dict)
    for name, array in arrays.items():
        if isinstance(array, jax.Array):
            by_placement[getattr(array.sharding, "mesh", array.sharding)][name] = array
        elif has_invalid_values(np.asarray(array), kind == "params"):
            names.append(name)
    for group in by_placement.values():
        names += [path.removeprefix(f"{kind}/") for path in find_non_finite_paths({kind: group})]
    return names


def check_replaces_no_finite(replaced: Iterable[Path], suspects: Collection[str]) -> None:
    """Raises if tensors that are not finite would replace finite ones, and otherwise warns."""
    if not suspects:
        return
    for file in replaced:
        if lost := run_on_rank0(functools.partial(_find_finite_tensors, as_epath(file), suspects)):
            raise ValueError(
                f"export: {quoted(lost)} are finite in {file}, but not in the model, so the file "
                "was not replaced. If the values are intended, remove it or choose another path."
            )
    warn_once_per_job(
        f"export: some weights are not finite ({quoted(list(suspects))}).", NumericalWarning
    )


def _find_finite_tensors(file: epath.Path, names: Collection[str]) -> list[str]:
    try:
        entries = safetensors.read_header(file)
    except FileNotFoundError, ValueError:  # there is no good file to lose
        return []
    return [x for x in names if x in entries and np.isfinite(Place(file, entries[x]).read()).all()]
