"""Three published corrections of the workers' drift, with plain SGD and all workers in each round.

They are written from their papers, and use nothing of jdml.
"""

import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax.flatten_util import ravel_pytree

from benchmarks.admm_quality.training import Setting


class RoundState(NamedTuple):
    """The state of a worker; models are vectors.

    Attributes:
      steps: The steps taken.
      server: The server's model.
      own: The worker's model.
      correction: What the worker adds to its gradients.
      rates: The sum of the learning rates in this round.
    """

    steps: jax.Array
    server: jax.Array
    own: jax.Array
    correction: jax.Array
    rates: jax.Array


def scaffold(setting: Setting, period: int) -> optax.GradientTransformation:
    """Karimireddy et al., ICML 2020, with option II and a global step size of 1.

    The correction is ``c - c_i``, and ``c_i <- c_i - c + (x - y_i) / (K eta)``.
    """

    def end_round(state: RoundState) -> RoundState:
        server = jax.lax.pmean(state.own, "data")
        correction = state.correction + (state.own - server) / state.rates
        return state._replace(server=server, own=server, correction=correction)

    return _in_rounds(setting._replace(penalty=0.0), period, end_round)


def fed_dyn(setting: Setting, period: int) -> optax.GradientTransformation:
    """Acar et al., ICLR 2021. Its alpha is the penalty, and each round starts from the server."""

    def end_round(state: RoundState) -> RoundState:
        state = _update_dual_and_server(setting.penalty, state)
        return state._replace(own=state.server)

    return _in_rounds(setting, period, end_round)


def fed_admm(setting: Setting, period: int) -> optax.GradientTransformation:
    """Gong, Li and Freris, ICDE 2022, with a server step size of 1. Workers keep their models."""
    return _in_rounds(setting, period, functools.partial(_update_dual_and_server, setting.penalty))


def _update_dual_and_server(penalty: float, state: RoundState) -> RoundState:
    dual = state.correction + penalty * (state.own - state.server)
    return state._replace(server=jax.lax.pmean(state.own + dual / penalty, "data"), correction=dual)


def _in_rounds(
    setting: Setting, period: int, end_round: Callable[[RoundState], RoundState]
) -> optax.GradientTransformation:
    """Takes corrected steps of SGD. The last update of the run leads to the server's model."""

    def init(params: Any) -> RoundState:
        vector = ravel_pytree(params)[0]
        return RoundState(jnp.int32(0), vector, vector, jnp.zeros_like(vector), jnp.float32(0))

    def update(gradients: Any, state: RoundState, params: Any) -> tuple[Any, RoundState]:
        vector, unravel = ravel_pytree(params)
        rate = setting.learning_rate(state.steps)
        pull = setting.penalty * (state.own - state.server)
        own = state.own - rate * (ravel_pytree(gradients)[0] + state.correction + pull)
        state = state._replace(steps=state.steps + 1, own=own, rates=state.rates + rate)
        state = jax.lax.cond(
            state.steps % period == 0,
            lambda: end_round(state)._replace(rates=jnp.float32(0)),
            lambda: state,
        )
        new = jnp.where(state.steps == setting.steps, state.server, state.own)
        return unravel(new - vector), state

    return optax.GradientTransformation(init, update)
