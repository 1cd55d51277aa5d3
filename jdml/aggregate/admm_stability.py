"""Predicts whether the workers of ``consensus_admm`` with a given ρ drift apart.

Along a direction in which the loss has the curvature h, a worker's distance d from the consensus
and its dual u follow a recurrence that does not involve the data::

    in each step:      d ← d + inner(h d + ρ (d + u))
    after each round:  u ← u + a d,  and d ← 0 with from_consensus

Momentum β delays the response to the dual by about β / (1 - β) steps. If a round is shorter than
that and starts from the worker's own parameters, d oscillates with a growing amplitude wherever h
is small. So the same settings can train a linear model, whose loss is curved in all directions, and
diverge on a network, whose loss is not.

An Optax optimizer cannot be inspected, so this module runs the recurrence with it, on one element.
The result holds for a real model only if the optimizer is linear, as SGD with momentum, weight
decay and schedules is. For any other optimizer, such as Adam, nothing is predicted.
"""

import dataclasses
import functools
import math
from collections.abc import Collection
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import numpy.typing as npt
import optax
from jax.extend.core import Jaxpr, JaxprEqn

from jdml._typing import PyTree
from jdml.tracing.dataflow import NO_LABELS, Labels, propagate_labels
from jdml.tracing.primitives import OpKind, get_op_kind
from jdml.tracing.walk import get_shape, walk_equations

GROWTH = 1000
NUM_STEPS = 1000
"""Settings are unstable if a distance grows by the factor ``GROWTH`` within this many steps."""

_CURVATURES = np.geomspace(1e-2, 1e6, 49, dtype=np.float32)
"""The first counts as flat. It is not 0, to allow for weight decay outside the inner optimizer."""

_LARGE = 2.0**20
_STARTS = np.array([[1, 0], [0, 1], [_LARGE, _LARGE]], np.float32)
"""Initial values of (d, u). With a linear optimizer, the third run is a sum of the others."""


@dataclasses.dataclass(frozen=True)
class GivenPenalty:
    """The arguments of a ``consensus_admm`` whose ρ is not chosen automatically."""

    inner: optax.GradientTransformation
    rho: float
    every: int
    over_relaxation: float
    adaptive: bool
    restart_inner: bool
    from_consensus: bool
    absolute_tolerance: float
    relative_tolerance: float


class Instability(NamedTuple):
    """The prediction that the workers drift apart where the loss is flat.

    Attributes:
      num_steps: The steps in which their distance grows by the factor ``GROWTH`` there.
      holds_for_any_loss: Whether they also drift apart at every other curvature.
    """

    num_steps: int
    holds_for_any_loss: bool


def predict_instability(penalty: GivenPenalty, params: PyTree) -> Instability | None:
    """Returns None if the settings are stable, or if that is unknown. Call it outside of traces.

    Args:
      penalty: The method's arguments. An adaptive ρ counts with its initial value.
      params: The types of the parameters. The prediction is for the optimizer of the largest.
    """
    try:
        distances = _run_recurrences(penalty, params)
    except Exception:  # The optimizer may need extra arguments, mesh axes, or the true shapes.
        return None
    if distances is None:
        return None
    flat, *curved = map(_count_steps_of_growth, distances)
    return None if flat is None else Instability(flat, holds_for_any_loss=None not in curved)


def _run_recurrences(penalty: GivenPenalty, params: PyTree) -> npt.NDArray[np.float32] | None:
    """Returns d as ``[curvatures, starts, steps]``; None if running it could have side effects."""
    run = functools.partial(_run_recurrence, penalty, params)
    run_all = jax.jit(jax.vmap(jax.vmap(run, (None, 0)), (0, None)))
    with (
        jax.set_mesh(None),
        jax.disable_jit(False),
        jax.debug_nans(False),
        jax.debug_infs(False),
        jax.transfer_guard("allow"),
    ):
        traced = run_all.trace(_CURVATURES, _STARTS)
        kinds = set(map(get_op_kind, walk_equations(traced.jaxpr)))
        # A callback must not see these steps, and a loop might not end on their values.
        if traced.jaxpr.effects or not kinds.isdisjoint({OpKind.OPAQUE, OpKind.WHILE}):
            return None
        return np.asarray(run_all(_CURVATURES, _STARTS))


def _run_recurrence(
    penalty: GivenPenalty, params: PyTree, curvature: jax.Array, start: jax.Array
) -> jax.Array:
    """Returns d at the end of each step's update."""
    leaves, structure = jax.tree.flatten(params)
    largest = max(range(len(leaves)), key=lambda index: leaves[index].size)

    def to_tree(value: jax.Array) -> PyTree:
        """Keeps the parameter's path and rank, on which the optimizer's masks may depend."""
        elements: list[jax.Array | None] = [None] * len(leaves)
        elements[largest] = value.reshape((1,) * leaves[largest].ndim)
        return jax.tree.unflatten(structure, elements)

    def step(carry: tuple[Any, ...], ends_round: jax.Array) -> tuple[tuple[Any, ...], jax.Array]:
        distance, dual, state = carry
        gradient = curvature * distance + jnp.float32(penalty.rho) * (distance + dual)
        updates, state = penalty.inner.update(to_tree(gradient), state, to_tree(distance))
        (update,) = jax.tree.leaves(updates)
        reached = distance + update.reshape(()).astype(jnp.float32)
        dual += jnp.where(ends_round, jnp.float32(penalty.over_relaxation) * reached, 0)
        distance = jnp.where(ends_round & penalty.from_consensus, 0, reached)
        if penalty.restart_inner:
            state = optax.tree.where(ends_round, penalty.inner.init(to_tree(distance)), state)
        return (distance, dual, state), reached

    distance, dual = start
    round_ends = jnp.arange(1, NUM_STEPS + 1) % penalty.every == 0
    initial = distance, dual, penalty.inner.init(to_tree(distance))
    return jax.lax.scan(step, initial, round_ends)[1]


def _count_steps_of_growth(distances: npt.NDArray[np.float32]) -> int | None:
    """Returns the first step at which d exceeds ``GROWTH``, if the runs are linear until then."""
    (steps,) = np.nonzero(np.abs(distances[0]) > GROWTH)
    if not steps.size:
        return None
    num_steps = int(steps[0]) + 1
    first, second, combined = distances[:, :num_steps]
    with np.errstate(all="ignore"):
        error = np.abs(first + second - combined / _LARGE).max()
    # A hundredth is far above the rounding errors, and far below the effect of a normalization.
    return num_steps if error <= np.abs(first).max() / 100 else None


def has_hidden_layer(jaxpr: Jaxpr, weights: Collection[int]) -> bool:
    """Checks whether a program multiplies weights by features that depend on weights.

    The loss of such a model has flat directions, because a change of one layer can undo that of
    another. The program may include the backward pass.

    Args:
      jaxpr: A loss or a training step.
      weights: The positions of the trained weights among its arguments.
    """
    layers = []

    def note_layer(equation: JaxprEqn, operands: list[Labels]) -> None:
        if all(operands) and _is_layer(equation):
            layers.append(equation)

    arguments = [NO_LABELS] * len(jaxpr.invars)
    for position in weights:
        arguments[position] = frozenset({"weight"})
    propagate_labels(jaxpr, arguments, note_layer)
    return bool(layers)


def _is_layer(equation: JaxprEqn) -> bool:
    """Checks for a convolution, or a matmul other than an inner product, as in a squared norm."""
    if equation.primitive is not jax.lax.dot_general_p:
        return get_op_kind(equation) is OpKind.CONVOLUTION
    (contracted_dims, _), (batch_dims, _) = equation.params["dimension_numbers"]
    left_shape = get_shape(equation.invars[0])
    free_shape = get_shape(equation.outvars[0])[len(batch_dims) :]
    return math.prod(free_shape) > 1 and math.prod(left_shape[dim] for dim in contracted_dims) > 1
