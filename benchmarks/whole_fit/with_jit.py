"""A loop over ``jax.jit`` on flat lists of arrays: the floor. It logs and saves nothing."""

from typing import Any

import jax
import numpy as np
import optax
from flax import nnx

from benchmarks.whole_fit import problem
from benchmarks.whole_fit.model import MLP, loss_fn


def main() -> None:
    batches, validation = map(problem.in_batches, problem.rows())
    params, structure = jax.tree.flatten(nnx.split(MLP()))
    optimizer = optax.adam(problem.LEARNING_RATE)

    @jax.jit
    def of_params(params: Any, batch: problem.Rows) -> Any:
        return loss_fn(nnx.merge(*structure.unflatten(params)), batch)

    @jax.jit(donate_argnums=(0, 1))
    def step(params: Any, state: Any, batch: problem.Rows) -> Any:
        gradients, _ = jax.grad(of_params, has_aux=True)(params, batch)
        updates, state = optimizer.update(gradients, state)
        return optax.apply_updates(params, updates), state

    state = optimizer.init(params)
    for _ in range(problem.EPOCHS):
        for batch in batches:
            params, state = step(params, state, batch)
        print(np.mean([of_params(params, batch)[1]["accuracy"] for batch in validation]))


if __name__ == "__main__":
    main()
