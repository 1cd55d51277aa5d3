"""Computes the evaluation weights of a schedule-free optimizer.

``optax.contrib.schedule_free`` takes gradients at the *training weights* ``y``, which are the
parameters, and keeps a second sequence ``z`` in its state. Its result is neither of them, but the
*evaluation weights* of ``optax.contrib.schedule_free_eval_params``::

    x = (y - (1 - b1) * z) / b1

The state is recognized by the paths of its fields, so this works inside any wrapper, and for
checkpoints of any release. With workers, ``y`` and ``z`` are their means.

Reference: Defazio et al., "The Road Less Scheduled", https://arxiv.org/abs/2405.15682
"""

import functools
import itertools
from collections.abc import Collection, Mapping
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax.sharding import Mesh, Sharding

from jdml._typing import PyTree
from jdml.migrations.checkpoints import infer_frozen_by_chain
from jdml.sharding.paths import leaves_with_paths
from jdml.sharding.programs.byte_counting import call_and_count_bytes
from jdml.step.layout.offload import fetch_from_host
from jdml.train.saving.inputs import get_per_worker_paths
from jdml.train.saving.record import Json
from jdml.train.state import TrainState
from jdml.train.step.consensus import mean_over_dim_0

ISLAND_OBSTACLE = (
    "the schedule-free optimizer has no evaluation weights, because islands merge its training "
    "weights"
)

_SCALAR_FIELDS = ("b1", "weight_sum", "step_count", "max_lr")


class ScheduleFreePaths(NamedTuple):
    """The paths of the state from which one parameter's evaluation weight follows."""

    z: str
    b1: str
    weight_sum: str


class ScheduleFreeWeights(NamedTuple):
    """The parameters of a training state that a schedule-free optimizer trains.

    Attributes:
      paths: For each parameter's path, such as ``params/w``, those of its state.
      obstacle: A message if there are no evaluation weights; ``paths`` is then empty.
    """

    paths: dict[str, ScheduleFreePaths]
    obstacle: str | None = None

    def check(self, caller: str, is_island: bool = False) -> None:
        """Raises ``ValueError`` if a schedule-free optimizer would give its training weights."""
        obstacle = ISLAND_OBSTACLE if is_island and self.paths else self.obstacle
        if obstacle:
            raise ValueError(
                f"{caller}: {obstacle}. Use an optimizer with a schedule here, such as optax.adamw."
            )


def find_state_paths(paths: Collection[str]) -> list[str]:
    """Returns the path of each ``ScheduleFreeState``, given those of a tree's leaves."""
    candidates = [path.removesuffix("/weight_sum") for path in paths if path.endswith("weight_sum")]
    return [x for x in candidates if all(f"{x}/{field}" in paths for field in _SCALAR_FIELDS)]


def find_z_paths(paths: Collection[str], state: str) -> dict[str, str]:
    """Maps the path of each leaf of a state's ``z`` to the path that its parameter would have."""
    prefix = f"{state}/z"
    leaves = [path for path in paths if f"{path}/".startswith(f"{prefix}/")]
    return {path: "params" + path.removeprefix(prefix) for path in leaves}


def find_weights(
    shapes: Mapping[str, tuple[int, ...]], frozen: Collection[str], has_method_result: bool
) -> ScheduleFreeWeights:
    """Matches the parameters of a training state with the state of schedule-free optimizers.

    Args:
      shapes: The shape of each leaf, without a worker dim.
      frozen: The parameters whose updates the rest of the chain discards. Their ``z`` still moves.
      has_method_result: Whether a method stores the trained model, as ADMM does.
    """

    def without_weights(reason: str) -> ScheduleFreeWeights:
        obstacle = f"the schedule-free optimizer has no evaluation weights, because {reason}"
        return ScheduleFreeWeights({}, obstacle)

    found = {}
    for state in find_state_paths(shapes):
        if has_method_result:
            return without_weights("ADMM or elastic averaging keeps its own result")
        for z, param in find_z_paths(shapes, state).items():
            if shapes.get(param) != shapes[z]:
                return without_weights("a wrapper flattens or slices its state")
            if param in found:
                return without_weights("a second one trains the same weights")
            found[param] = ScheduleFreePaths(z, f"{state}/b1", f"{state}/weight_sum")
    return ScheduleFreeWeights({param: x for param, x in found.items() if param not in frozen})


def find_saved_weights(record: Json) -> ScheduleFreeWeights:
    """Like :func:`find_weights`, for the JSON metadata of a checkpoint of any program."""
    leaves, inputs = record["leaves"], record.get("inputs", {})
    if not find_state_paths(leaves):
        return ScheduleFreeWeights({})
    if not inputs:  # The program knows its tree, and may convert the weights itself.
        return ScheduleFreeWeights(
            {},
            "these are the arrays as the loop has saved them; for a schedule-free optimizer's "
            "result, apply optax.contrib.schedule_free_eval_params",
        )
    if "island" in (record["config"] or {}):
        return ScheduleFreeWeights({}, ISLAND_OBSTACLE)
    per_worker = get_per_worker_paths(record)
    shapes = {path: tuple(x["shape"][int(path in per_worker) :]) for path, x in leaves.items()}
    frozen = {*inputs.get("overridden", ()), *infer_frozen_by_chain(record)}
    return find_weights(shapes, frozen, bool(inputs.get("results")))


def to_evaluation_weight(
    y: jax.Array, z: jax.Array, b1: jax.Array, weight_sum: jax.Array
) -> jax.Array:
    """Returns ``x`` in the dtype of ``y``. The other arguments are fields of the state."""
    dtype = jnp.promote_types(y.dtype, jnp.float32)
    b1 = b1.astype(dtype)
    x = (y.astype(dtype) - (1 - b1) * z.astype(dtype)) / b1
    # Before the first update all three are equal, and the formula would only add rounding errors.
    return jnp.where(weight_sum == 0, y, x.astype(y.dtype))


def with_evaluation_weights(
    weights: ScheduleFreeWeights,
    params: PyTree,
    state: TrainState,
    per_worker: TrainState,
    mesh: Mesh,
) -> PyTree:
    """Converts ``params``, which have no worker dim, with the optimizer's part of ``state``."""
    model = dict(leaves_with_paths({"params": params}))
    needed = {*weights.paths, *itertools.chain(*weights.paths.values())}
    available = dict(leaves_with_paths(state)) | model
    arrays = {path: x for path, x in available.items() if path in needed}
    shardings = tuple((path, x.sharding) for path, x in arrays.items())
    stacked = frozenset(path for path, flag in leaves_with_paths(per_worker) if flag) - model.keys()
    model |= call_and_count_bytes(
        _convert, mesh, arrays, frozenset(weights.paths.items()), shardings, frozenset(stacked)
    )
    return jax.tree.unflatten(jax.tree.structure(params), model.values())


@functools.partial(jax.jit, static_argnums=(1, 2, 3))
def _convert(
    arrays: dict[str, jax.Array],
    state_paths: frozenset[tuple[str, ScheduleFreePaths]],
    shardings: tuple[tuple[str, Sharding], ...],
    stacked: frozenset[str],
) -> dict[str, jax.Array]:
    """Returns the evaluation weights by path. The ``stacked`` arrays have a worker dim."""
    sharding_by_path = dict(shardings)
    arrays = fetch_from_host(arrays, sharding_by_path)
    means = {path: mean_over_dim_0(x) if path in stacked else x for path, x in arrays.items()}
    converted = {}
    for param, fields in sorted(state_paths):
        x = to_evaluation_weight(means[param], *(means[path] for path in fields))
        converted[param] = jax.lax.with_sharding_constraint(x, sharding_by_path[param])
    return converted
