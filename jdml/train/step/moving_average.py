"""An exponential moving average of the trained parameters and their batch statistics.

For parameters ``p_t`` after update t, the average for ``Trainer(ema=decay)`` is::

    a_0 = p_0
    a_t = d_t · a_(t-1) + (1 - d_t) · p_t,   d_t = min(decay, (1 + t) / (10 + t))

The warm-up of ``d_t`` follows TensorFlow's ``ExponentialMovingAverage``. Without it, a decay of
0.999 retains 37 % of the random initial weights after 1,000 steps.

The average is stored in ``model_state``, so it is sharded like the parameters, checkpointed, and
saved with the best model. Each step updates it before the parameters. The state after step t
therefore holds ``a_(t-1)``, and :meth:`MovingAverage.current_average` applies the last update.
Under ``optax.MultiSteps``, t counts the updates of the weights, and not the calls of the step.
"""

import dataclasses
import functools
from typing import Any

import jax
import jax.numpy as jnp
import optax

from jdml._typing import PyTree
from jdml.compiler.gradient_passes.frozen import FrozenSplit
from jdml.sharding.paths import leaves_with_paths
from jdml.train.state import TrainState


@dataclasses.dataclass(frozen=True)
class MovingAverage:
    """Pure functions that maintain the average inside a ``model_state`` dict.

    The dict's keys are ``"model"`` (the model's own state), ``"average"`` (averaged parameters),
    ``"statistics"`` (averaged state) and ``"steps"`` (the number of updates).

    Attributes:
      decay: The weight of the old average in each update.
      params_split, state_split: Select the leaves to average; leaves marked frozen are skipped.
    """

    decay: float
    params_split: FrozenSplit
    state_split: FrozenSplit

    def init(self, params: PyTree, state: PyTree) -> dict[str, PyTree]:
        """Returns the initial dict, with averages in at least float32 so small updates survive."""

        def upcast(x: jax.Array) -> jax.Array:
            return x.astype(jnp.promote_types(x.dtype, jnp.float32))

        return {
            "model": state,
            **jax.tree.map(upcast, self._select_averaged(params, state)),
            "steps": jnp.zeros((), jnp.int32),
        }

    def update(self, params: PyTree, model_state: dict[str, PyTree]) -> dict[str, PyTree]:
        """Returns ``model_state`` with the averages moved towards the current values."""
        steps = model_state["steps"]
        # The rate is 1 - d_t, and 1 - (1 + t) / (10 + t) = 9 / (10 + t).
        rate = jnp.maximum(1 - self.decay, 9 / (10 + steps.astype(jnp.float32)))
        new = model_state | {"steps": steps + 1}

        def interpolate(average: jax.Array, x: jax.Array) -> jax.Array:
            x, step = x.astype(average.dtype), jnp.asarray(rate, average.dtype)
            # A running minimum may start at infinity.
            return jnp.where(jnp.isinf(average), x, average + step * (x - average))

        for name, values in self._select_averaged(params, model_state["model"]).items():
            new[name] = jax.tree.map(interpolate, model_state[name], values)
        return new

    def skip_micro_steps(self, old: TrainState, new: TrainState) -> dict[str, PyTree]:
        """Returns the new ``model_state``, but undoes :meth:`update` between the chain's updates.

        The weights after an update stay the same until the next one, so their average moves in the
        last micro-step, and stays valid for :meth:`current_average`. The statistics change in every
        micro-step, so theirs moves in the first.
        """
        if accumulators := _pair_accumulators(old.opt_state, new.opt_state, optax.MaskedState):
            is_first, is_last = _find_phase(accumulators)
        elif _pair_accumulators(old.opt_state, new.opt_state):
            # Each group of weights may have its own updates, or none.
            before, after = (dict(leaves_with_paths(x.params)) for x in (old, new))
            paths = [path for path, _ in leaves_with_paths(old.model_state["average"])]
            is_first = is_last = jnp.array([jnp.any(before[x] != after[x]) for x in paths]).any()
        else:
            return dict(new.model_state)
        model_state = dict(new.model_state)
        for name, moves in {"statistics": is_first, "average": is_last, "steps": is_last}.items():
            select = functools.partial(jnp.where, moves)
            model_state[name] = jax.tree.map(select, model_state[name], old.model_state[name])
        return model_state

    def current_average(
        self, params: PyTree, model_state: dict[str, PyTree]
    ) -> tuple[PyTree, PyTree]:
        """Applies the pending update, and returns the averaged ``(params, state)`` of the model."""
        return self.stored_average(params, self.update(params, model_state))

    def stored_average(
        self, params: PyTree, model_state: dict[str, PyTree]
    ) -> tuple[PyTree, PyTree]:
        """Returns the averaged ``(params, state)`` without updating, for use inside a step."""

        def substitute(tree: PyTree, split: FrozenSplit, averages: PyTree) -> PyTree:
            cast = jax.tree.map(lambda a, x: a.astype(x.dtype), averages, split.trained(tree))
            return split.join(cast, split.frozen(tree))

        return (
            substitute(params, self.params_split, model_state["average"]),
            substitute(model_state["model"], self.state_split, model_state["statistics"]),
        )

    def _select_averaged(self, params: PyTree, state: PyTree) -> dict[str, PyTree]:
        return {
            "average": self.params_split.trained(params),
            "statistics": self.state_split.trained(state),
        }


def _pair_accumulators(old: PyTree, new: PyTree, *skipped: type) -> list[tuple[Any, Any]]:
    """Returns the old and new states that accumulate gradients, outside of ``skipped`` states."""

    def is_leaf(node: Any) -> bool:
        return isinstance(node, (optax.MultiStepsState, optax.ApplyEvery, *skipped))

    pairs = []
    for before, after in zip(*(jax.tree.leaves(x, is_leaf) for x in (old, new)), strict=True):
        if isinstance(before, optax.MultiStepsState | optax.ApplyEvery):
            pairs.append((before, after))
        if isinstance(before, optax.MultiStepsState):
            pairs += _pair_accumulators(before.inner_opt_state, after.inner_opt_state, *skipped)
    return pairs


def _find_phase(accumulators: list[tuple[Any, Any]]) -> tuple[jax.Array, jax.Array]:
    """Returns whether a step was the first, and whether the last, micro-step of an update."""
    were_empty, have_emitted, have_advanced = [], [], []
    for old, new in accumulators:
        if isinstance(old, optax.ApplyEvery):
            before, after, has_emitted = old.count, new.count, new.count == 0
        else:
            before, after = old.mini_step, new.mini_step
            has_emitted = new.gradient_step != old.gradient_step
        were_empty.append(jnp.all(before == 0))
        have_emitted.append(jnp.all(has_emitted))
        have_advanced.append(jnp.all(has_emitted | (before != after)))  # unless it was skipped
    is_first = jnp.array(were_empty).all() & jnp.array(have_advanced).any()
    return is_first, jnp.array(have_emitted).all()
