"""A worker process that fine-tunes with jdml, in a network namespace, on request."""

from typing import Any

import jax
import numpy as np
import optax
from flax import nnx

from benchmarks.fine_tune.problem import Problem
from benchmarks.harness.jax_worker import JaxTrainer, adam
from benchmarks.harness.methods import method
from benchmarks.harness.worker import Job
from jdml._typing import PyTree
from jdml.aggregate import average_params, mean_gradients
from jdml.communicate import error_feedback
from jdml.communicate.codecs import int8
from jdml.models import Transformer, load_adapters, load_pretrained, next_token_loss
from jdml.sharding import make_mesh, presets
from jdml.train import all_but, make_evaluate, make_step

INT8 = "int8 + EF"
LOCAL = "local steps + "
"""Begins the names of methods that average parameters; a codec's name follows."""
DILOCO = "DiLoCo"


def chain(name: str, rates: np.ndarray) -> optax.GradientTransformation:
    """The Optax chain of ``"METHOD"`` or ``"METHOD every H"``."""
    name, _, every = name.partition(" every ")
    interval = int(every or 1)
    local = adam(rates)
    if name.startswith(LOCAL):
        codec = method(name.removeprefix(LOCAL)).content()
        return optax.chain(local, average_params("data", interval, codec=codec))
    if name == DILOCO:
        outer = optax.sgd(0.7, momentum=0.9, nesterov=True)
        return optax.chain(
            local, average_params("data", interval, outer, codec=error_feedback(int8()))
        )
    if interval > 1:
        raise ValueError(f"{name!r} exchanges in every step; expected {LOCAL}CODEC or {DILOCO}.")
    if name == INT8:
        return optax.chain(mean_gradients("data", error_feedback(int8())), local)
    this = method(name)
    return optax.chain(mean_gradients("data", this.content(), this.pattern), local)


class Worker(JaxTrainer):
    """Data-parallel training of the weights in a folder."""

    def __init__(self, job: Job) -> None:
        super().__init__(job)
        self.problem = Problem(job)
        self.mesh, self.rules = make_mesh({"data": -1}), presets.data_parallel()
        self.graphdef = nnx.graphdef(self.load())
        self.evaluate = make_evaluate(self.loss_fn, self.mesh, self.rules)

    def load(self) -> Transformer:
        """The model with its first weights."""
        model = load_pretrained(self.problem.model, self.mesh, self.rules)
        return load_adapters(model, self.problem.adapters) if self.problem.rank else model

    def loss_fn(self, params: PyTree, batch: jax.Array, key: Any) -> Any:
        """Loss of int32 [rows, seq_len + 1, 2]: ids, and whether they contribute to the loss."""
        ids, counts = batch[..., 0], batch[..., 1]
        model = nnx.merge(self.graphdef, params)
        return next_token_loss(model, ids[:, :-1], ids[:, 1:], counts[:, 1:], key=key), {}

    def prepare(self, name: str) -> None:
        init, self.step = make_step(
            self.loss_fn,
            chain(name, self.problem.rates),
            self.mesh,
            rules=self.rules,
            frozen=all_but("/lora/") if self.problem.rank else None,
            loss_per_part=True,  # as in PyTorch's DDP
        )
        self.state = init(nnx.state(self.load()), 0)


if __name__ == "__main__":
    Worker.main()
