"""A loop over ``nnx.jit``, as in Flax's tutorial. It logs and saves nothing."""

import numpy as np
import optax
from flax import nnx

from benchmarks.whole_fit import problem
from benchmarks.whole_fit.model import MLP, loss_fn


@nnx.jit(donate_argnums=(0, 1))
def step(model: MLP, optimizer: nnx.Optimizer, batch: problem.Rows) -> None:
    gradients, _ = nnx.grad(loss_fn, has_aux=True)(model, batch)
    optimizer.update(model, gradients)


def main() -> None:
    batches, validation = map(problem.in_batches, problem.rows())
    model, evaluate = MLP(), nnx.jit(loss_fn)
    optimizer = nnx.Optimizer(model, optax.adam(problem.LEARNING_RATE), wrt=nnx.Param)
    for _ in range(problem.EPOCHS):
        for batch in batches:
            step(model, optimizer, batch)
        print(np.mean([evaluate(model, batch)[1]["accuracy"] for batch in validation]))


if __name__ == "__main__":
    main()
