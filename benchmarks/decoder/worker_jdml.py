"""A worker process that trains with jdml, in a network namespace, on request."""

import dataclasses
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import nnx

from benchmarks.decoder.problem import IN_BACKWARD, ONE_BIT_ADAM, Problem, Shape, one_bit_warm_up
from benchmarks.harness.jax_worker import JaxTrainer, adamw
from benchmarks.harness.methods import method
from benchmarks.harness.task import BETAS, CLIP, EPSILON, WEIGHT_DECAY
from benchmarks.harness.worker import Job
from jdml._typing import PyTree
from jdml.aggregate import mean_gradients, one_bit_adam
from jdml.models import Transformer, TransformerConfig, next_token_loss
from jdml.sharding import make_mesh, no_mesh, presets
from jdml.train import make_evaluate, make_step


def tree_of(weights: dict[str, np.ndarray]) -> PyTree:
    """Converts a table of leaf paths to nested dicts."""
    tree: dict[str, Any] = {}
    for name, array in weights.items():
        *folders, last = name.split("/")
        place = tree
        for folder in folders:
            place = place.setdefault(folder, {})
        place[last] = array
    return tree


def loss_of(shape: Shape) -> Any:
    """``(params, batch, key) -> (loss, {})`` for int32 tokens [rows, seq_len + 1]."""
    with no_mesh():
        config = TransformerConfig(**dataclasses.asdict(shape))
        graphdef = nnx.graphdef(nnx.eval_shape(lambda: Transformer(config, rngs=nnx.Rngs(0))))

    def loss_fn(params: PyTree, batch: jax.Array, key: Any) -> Any:
        model = nnx.merge(graphdef, params)
        return next_token_loss(model, batch[:, :-1], batch[:, 1:], key=key), {}

    return loss_fn


def chain(name: str, rates: np.ndarray, params: PyTree) -> optax.GradientTransformation:
    """The Optax chain of a method."""
    if name == ONE_BIT_ADAM:
        table = jnp.asarray(rates)
        # It also decays the norms' scales, and clips before the exchange, because it is one
        # transformation.
        return optax.chain(
            optax.clip_by_global_norm(CLIP),
            one_bit_adam(
                "data",
                lambda count: table[count],
                one_bit_warm_up(len(rates)),
                *BETAS,
                eps=EPSILON,
                weight_decay=WEIGHT_DECAY,
            ),
        )
    if name.endswith(IN_BACKWARD):
        return adamw(rates, params)
    return optax.chain(means(name), adamw(rates, params))


def means(name: str) -> optax.GradientTransformation:
    """The exchange of a method that averages gradients."""
    this = method(name.removesuffix(IN_BACKWARD))
    return mean_gradients("data", this.content(), this.pattern)


class Worker(JaxTrainer):
    """Data-parallel training, with a compiled step for each method."""

    def __init__(self, job: Job) -> None:
        super().__init__(job)
        self.problem = Problem(job.task["problem"], job.worker, job.num_workers)
        self.params = tree_of(self.problem.weights)
        self.mesh, self.rules = make_mesh({"data": job.num_workers}), presets.data_parallel()
        self.loss_fn = loss_of(Shape(**job.task["shape"]))
        self.evaluate = make_evaluate(self.loss_fn, self.mesh, self.rules)
        self.steps: dict[str, Any] = {}

    def prepare(self, name: str) -> None:
        if name not in self.steps:
            tx = chain(name, self.problem.rates, self.params)
            inside = means(name) if name.endswith(IN_BACKWARD) else None
            self.steps[name] = make_step(
                self.loss_fn, tx, self.mesh, rules=self.rules, in_backward=inside
            )
        init, self.step = self.steps[name]
        self.state = init(jax.tree.map(jnp.asarray, self.params), 0)


if __name__ == "__main__":
    Worker.main()
