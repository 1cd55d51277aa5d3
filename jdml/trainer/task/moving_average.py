"""An exponential moving average of the trained parameters and their statistics.

``a_t = d_t · a_(t-1) + (1 - d_t) · p_t``, with ``a_0 = p_0`` and ``d_t = min(decay, (1 + t) / (10 +
t))``. This warm-up is that of TensorFlow's ``ExponentialMovingAverage``. Without it, a decay of
0.999 keeps 37 % of the random first weights after 1,000 steps.

The average is part of the model's state, so it is sharded like the parameters, saved, and kept with
the best model. A step updates it first. The state after step t therefore holds ``a_(t-1)``, and
:meth:`MovingAverage.current` adds the last term.
"""

import dataclasses
from typing import Any

import jax
import jax.numpy as jnp

from jdml._typing import PyTree
from jdml.train.step.frozen import FrozenSplit


@dataclasses.dataclass(frozen=True)
class MovingAverage:
    """Keeps the entries of a ``model_state`` beside ``"model"``, which is the model's own state.

    Attributes:
      decay: The share of the old average in each step.
      of_params, of_state: The leaves that they call frozen are not averaged.
      warms_up: Whether the decay starts small; if not, no steps are counted.
    """

    decay: float
    params_split: FrozenSplit
    state_split: FrozenSplit
    warms_up: bool

    def init(self, params: PyTree, state: PyTree) -> dict[str, PyTree]:
        """The averages are in float32 at least, because smaller steps would be rounded away."""

        def widened(x: jax.Array) -> jax.Array:
            return x.astype(jnp.promote_types(x.dtype, jnp.float32))

        steps = {"steps": jnp.zeros((), jnp.int32)} if self.warms_up else {}
        return {
            "model": state,
            **jax.tree.map(widened, self._select_averaged(params, state)),
            **steps,
        }

    def update(self, params: PyTree, model_state: dict[str, PyTree]) -> dict[str, PyTree]:
        """The state with the term of these parameters added."""
        rate: Any = 1 - self.decay
        new = dict(model_state)
        if self.warms_up:
            rate = jnp.maximum(rate, 9 / (10 + model_state["steps"].astype(jnp.float32)))
            new["steps"] = model_state["steps"] + 1

        def moved(average: jax.Array, x: jax.Array) -> jax.Array:
            x, step = x.astype(average.dtype), jnp.asarray(rate, average.dtype)
            # A running minimum may start at infinity.
            return jnp.where(jnp.isinf(average), x, average + step * (x - average))

        for name, terms in self._select_averaged(params, model_state["model"]).items():
            new[name] = jax.tree.map(moved, model_state[name], terms)
        return new

    def current_average(
        self, params: PyTree, model_state: dict[str, PyTree]
    ) -> tuple[PyTree, PyTree]:
        """The model's parameters and state, with averages in place of the averaged leaves."""
        return self.stored_average(params, self.update(params, model_state))

    def stored_average(
        self, params: PyTree, model_state: dict[str, PyTree]
    ) -> tuple[PyTree, PyTree]:
        """Like :meth:`current`, for a state that has the last term already, as inside a step."""

        def replaced(tree: PyTree, split: FrozenSplit, averages: PyTree) -> PyTree:
            cast = jax.tree.map(lambda a, x: a.astype(x.dtype), averages, split.trained(tree))
            return split.join(cast, split.frozen(tree))

        return (
            replaced(params, self.params_split, model_state["average"]),
            replaced(model_state["model"], self.state_split, model_state["statistics"]),
        )

    def _select_averaged(self, params: PyTree, state: PyTree) -> dict[str, PyTree]:
        return {
            "average": self.params_split.trained(params),
            "statistics": self.state_split.trained(state),
        }
