"""A process that holds one shard of the model, and trains with jdml on request."""

import json
from typing import Any

import jax
import numpy as np
import optax
import tyro
from flax import nnx
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

from benchmarks.fsdp.problem import KEPT
from benchmarks.time_to_loss import worker_jdml
from benchmarks.time_to_loss.problem import Problem
from jdml.aggregate import mean_gradients
from jdml.communicate import codecs, compress_fsdp
from jdml.models import Transformer, TransformerConfig, training_loss
from jdml.sharding import make_mesh, no_mesh, presets, specs
from jdml.train import make_evaluate, make_step


class Worker(worker_jdml.Worker):
    """A compiled step and its state."""

    def __init__(self, job: worker_jdml.Job) -> None:
        self.problem = Problem(job.problem, job.worker, job.num_workers)
        self.params = worker_jdml.tree_of(self.problem.weights)
        self.mesh, self.rules = make_mesh({"data": 1, "fsdp": job.num_workers}), presets.fsdp()
        self.shape = json.loads(job.shape)
        self.made = {}
        self.evaluate = make_evaluate(self._loss("dots")[0], self.mesh, self.rules)

    def _loss(self, remat: Any) -> tuple[Any, Any]:
        """The loss function, and the specs of its parameters."""
        config = TransformerConfig(**self.shape, remat=remat)
        with no_mesh():
            model = nnx.eval_shape(lambda: Transformer(config, rngs=nnx.Rngs(0)))
        graphdef = nnx.graphdef(model)

        def loss_fn(params: Any, batch: jax.Array, key: Any) -> Any:
            return training_loss(nnx.merge(graphdef, params), batch[:, :-1], batch[:, 1:])

        return loss_fn, nnx.to_pure_dict(specs(model, self.mesh, self.rules))

    def _place(self, local: np.ndarray) -> jax.Array:
        return jax.make_array_from_process_local_data(NamedSharding(self.mesh, P("fsdp")), local)

    def start(self, name: str) -> dict[str, Any]:
        """Resets the weights to their initial values and selects this contender."""
        if name not in self.made:
            loss_fn, layout = self._loss("none" if name.endswith(KEPT) else "dots")
            rules = self.rules if name == "exact" else compress_fsdp(self.rules, codecs.int8())
            optimizer = worker_jdml.optimizer(self.problem.rates, self.params)
            tx = optax.chain(mean_gradients("data"), optimizer)
            self.made[name] = make_step(
                loss_fn, tx, self.mesh, specs=layout, rules=rules, batch_axes=["fsdp"]
            )
        return super().start(name)


if __name__ == "__main__":
    worker_jdml.main(tyro.cli(worker_jdml.Job), Worker)
