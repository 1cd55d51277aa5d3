"""A process that runs one stage with jdml, as ``jdml train --mesh.stage 2`` does, on request."""

import json
from typing import Any

import jax
import optax
import tyro
from flax import nnx
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

from benchmarks.stages.problem import keep_to_one_core
from benchmarks.time_to_loss import worker_jdml
from benchmarks.time_to_loss.problem import Problem
from jdml.aggregate import mean_gradients
from jdml.models import Transformer, TransformerConfig, pipeline_parts
from jdml.partition.pipeline import pipeline
from jdml.plan.layout import codecs_of, schedule_of
from jdml.sharding import make_mesh, no_mesh, presets
from jdml.train import make_evaluate, make_step


class Worker(worker_jdml.Worker):
    """A compiled step and its state."""

    def __init__(self, job: worker_jdml.Job) -> None:
        self.problem = Problem(job.problem, 0, 1)
        self.params = worker_jdml.tree_of(self.problem.weights)
        self.mesh = make_mesh({"data": 1, "stage": job.num_workers})
        self.rules = presets.data_parallel()
        self.config = TransformerConfig(**json.loads(job.shape))
        with no_mesh():
            model = nnx.eval_shape(lambda: Transformer(self.config, rngs=nnx.Rngs(0)))
        self.parts = pipeline_parts(model)
        self.evaluate = make_evaluate(self._pipeline("none 1f1b 2"), self.mesh, self.rules)
        self.made: dict[str, Any] = {}

    def _pipeline(self, name: str) -> Any:
        codec, schedule, micro_batches = name.split()
        return pipeline(
            *self.parts,
            self.mesh,
            num_layers=self.config.num_layers,
            micro_batches=int(micro_batches),
            schedule=schedule_of(schedule),
            **codecs_of(codec),
        )

    def _place(self, tokens: Any) -> Any:
        batch = {"inputs": tokens[:, :-1], "targets": tokens[:, 1:]}
        return jax.make_array_from_process_local_data(NamedSharding(self.mesh, P()), batch)

    def start(self, name: str) -> dict[str, Any]:
        """Resets the weights and selects ``"CODEC SCHEDULE MICRO_BATCHES"``."""
        if name not in self.made:
            pipe = self._pipeline(name)
            params = pipe.arrange(self.params)
            specs = pipe.specs(jax.tree.map(lambda _: P(), params))
            tx = worker_jdml.optimizer(self.problem.rates, params)
            tx = optax.chain(mean_gradients("data"), tx)
            self.made[name] = params, *make_step(pipe, tx, self.mesh, specs=specs, rules=self.rules)
        params, init_state, self.step = self.made[name]
        self.state, self.number = init_state(params, 0), 0
        return {}

    def validate(self) -> float:
        """Mean loss on the held-out text, without a codec."""
        return self.evaluate(self.state.params, map(self._place, self.problem.valid))["val_loss"]


if __name__ == "__main__":
    given = tyro.cli(worker_jdml.Job)
    keep_to_one_core(given.worker)
    worker_jdml.main(given, Worker)
