"""A worker process that runs the step of ``jdml finetune``, in a network namespace, on request."""

from typing import Any

import jax
import numpy as np

from benchmarks.fine_tune.problem import Problem
from benchmarks.harness.jax_worker import JaxTrainer
from benchmarks.harness.worker import Job
from jdml.models import load_adapters, load_pretrained
from jdml.models.adapters.lora import TRAINED
from jdml.models.pretrained.load import pretrained_config
from jdml.recipes.finetune import FinetuneOptions
from jdml.recipes.finetune.defaults import model_changes
from jdml.recipes.layout.layout import choose_layout
from jdml.recipes.methods import build_optimizer
from jdml.train import all_but


class Worker(JaxTrainer):
    """The command's model, layout, loss and optimizer, on the benchmark's documents."""

    def __init__(self, job: Job) -> None:
        super().__init__(job)
        self.problem = Problem(job)
        self.rank = self.problem.rank

    def prepare(self, name: str) -> None:
        """Prepares the step of ``jdml finetune --rank RANK --codec NAME``."""
        codec: Any = name
        options, path = FinetuneOptions(rank=self.rank, codec=codec), self.problem.model
        changes = model_changes(options, jax.default_backend())
        shape = pretrained_config(path, **changes)
        num_steps, rows, length, _ = self.problem.train.shape
        batch = rows * jax.process_count()
        layout = choose_layout(options, shape, batch, length - 1, adapters=bool(self.rank))
        model = load_pretrained(path, layout.mesh, layout.rules, **changes | layout.changes)
        if self.rank:
            model = load_adapters(model, self.problem.adapters)
        tx = build_optimizer(options, num_steps, layout.workers, layout.num_workers)
        program = layout.program(model, all_but(TRAINED) if self.rank else None)
        self.mesh = layout.mesh
        self.trainer = layout.trainer(program, tx, self.place(self.problem.train[0]))

    def take_step(self, number: int) -> float:
        return float(self.trainer.step(self.place(self.problem.train[number]))["loss"])

    def place(self, local: np.ndarray) -> Any:
        """A batch as the command packs it; the output layer gets all positions, as PyTorch's."""
        ids, counts = local[..., 0], local[:, 1:, 1]
        batch = {
            "inputs": ids[:, :-1],
            "targets": ids[:, 1:],
            "weights": counts.astype(np.float32),
            "segment_ids": np.maximum.accumulate(counts[:, ::-1], axis=1)[:, ::-1],
        }
        return super().place(batch)


if __name__ == "__main__":
    Worker.main()
