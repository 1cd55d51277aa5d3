"""The baselines of the convex problems: solvers that all-reduce the gradient once per round.

The workers' mean gradient is that of all samples, however these are divided. So the solvers run on
one device, and each gradient counts as a round.
"""

from collections.abc import Iterator
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import scipy.optimize

from experiments.admm.convex import Params, Problem
from jdml.models.linear import Weights
from jdml.optimize import proximal

Row = dict[str, Any]

MEMORY = 20
"""Curvature pairs of L-BFGS, as many as ADMM's inner solver has."""


def descend(
    problem: Problem, rates: list[float], rounds: int, *, is_accelerated: bool
) -> dict[float, list[Params]]:
    """Proximal gradient descent in f32, or FISTA with restarts: each rate's model in each round."""
    whole = problem.as_linear(np.float32)
    # A given step size turns off the backtracking, which would need more exchanges.
    method = proximal(step_size=1.0, momentum=is_accelerated)

    def step(state: Any, _: None) -> tuple[Any, Weights]:
        state = method.step(whole, state)
        return state, method.params(whole, state)

    @jax.jit
    def run(rate: float) -> Weights:
        # The state holds the reciprocal of the step size, so one program serves all rates.
        state = method.init(whole, whole.init())._replace(bound=jnp.float32(1 / rate))
        return jax.lax.scan(step, state, length=rounds)[1]

    paths = {}
    for rate in rates:
        path = jax.device_get(run(rate))._asdict()
        paths[rate] = [
            {name: path[name][i].astype(np.float64) for name in problem.start}
            for i in range(rounds)
        ]
    return paths


def solve_by_lbfgs(problem: Problem, rounds: int) -> Iterator[Row]:
    """One row for each gradient of SciPy's L-BFGS-B, also in line searches. Needs float64.

    A row has the lowest objective so far. The rows end early if the solver cannot improve it.
    """
    whole = problem.as_linear(np.float64)
    size = len(problem.weights)
    l1 = float(whole.penalty.l1)
    # An l1 penalty is linear in the positive and the negative parts of w, which have bounds.
    is_split = l1 > 0
    num_parts = 2 * size if is_split else size

    def unpack(variables: Any) -> Weights:
        w = variables[:size] - variables[size:num_parts] if is_split else variables[:size]
        return Weights(w, variables[-1] if whole.intercept else None)

    @jax.jit
    @jax.value_and_grad
    def value_and_gradient(variables: jax.Array) -> jax.Array:
        if not is_split:
            return whole.value(unpack(variables))
        return whole.loss_at(whole.margins(unpack(variables))) + l1 * variables[:num_parts].sum()

    objectives = []

    def exchange(variables: np.ndarray) -> Any:
        objectives.append(problem.objective(unpack(variables)._asdict()))
        return jax.device_get(value_and_gradient(variables))

    bounds: list[tuple[float | None, None]] = [(0.0 if is_split else None, None)] * num_parts
    if whole.intercept:
        bounds.append((None, None))
    options = {"maxcor": MEMORY, "maxfun": rounds, "ftol": 0, "gtol": 0}
    start = np.zeros(len(bounds))
    scipy.optimize.minimize(
        exchange, start, method="L-BFGS-B", jac=True, bounds=bounds, options=options
    )
    for number, lowest in enumerate(np.minimum.accumulate(objectives[:rounds]), 1):
        yield {"round": number, "gap": float(lowest / problem.best - 1)}
