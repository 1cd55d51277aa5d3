"""The losses and the answers of a model before it is fine-tuned."""

import dataclasses
import math
import warnings
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import jax

from jdml.models import Transformer
from jdml.recipes.finetune.answers import Answers
from jdml.recipes.finetune.options import FinetuneOptions
from jdml.recipes.job.job import Job
from jdml.recipes.run.training import evaluate
from jdml.train.monitor.progress import log_if_slow
from jdml.trainer import Trainer


class Before:
    """A resumed run takes these from its checkpoint, unless the data or their number has changed.

    Create it before the model's program, because a pipeline takes the frozen parameters.
    """

    def __init__(self, job: Job[FinetuneOptions], model: Transformer) -> None:
        self._job, self._answers, options = job, Answers(job), job.options
        sizes = options.eval_batches, options.samples, options.sample_tokens
        inputs = [job.metadata.validation, *sizes]
        self._known = dict(job.metadata.before or {})
        if self._known.get("inputs") != inputs:
            job.console.print("Evaluating the model before training")
            self._known = {"inputs": inputs}
            # New adapters add nothing, so the first model's answers can wait until the end.
            if options.adapter is not None or not options.rank or options.train_tokens:
                self._known["answers"] = self._answers.generate(model)

    def evaluate(self, trainer: Trainer) -> tuple[Job[FinetuneOptions], dict[str, Any]]:
        """The job whose checkpoints keep the first losses, and the report's row of step 0."""
        job, options = self._job, self._job.options
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "evaluate: the loss is not finite")  # refused below
            losses = self._known.get("metrics") or self._losses(trainer)
        if all(map(math.isfinite, losses.values())):
            metadata = dataclasses.replace(job.metadata, before=self._known | {"metrics": losses})
            job = dataclasses.replace(job, metadata=metadata)
        elif options.dtype == "float16":
            raise ValueError(
                f"The loss of {options.model} is not finite in float16; give --dtype float32."
            )
        row = {"step": 0, "loss": None, "bytes_sent": 0, **losses}
        for extension in job.extensions:
            row |= extension.first_row()
        return job, row

    def _losses(self, trainer: Trainer) -> dict[str, float]:
        log = self._job.console.print
        with log_if_slow(log, "evaluating or compiling"), ThreadPoolExecutor() as pool:
            # The loop finds the step in JAX's caches, or meets its error again. An accelerator
            # must be idle while its compiler times kernels.
            if self._job.layout.platform == "cpu" and jax.process_count() == 1:
                pool.submit(lambda: trainer.lower().compile())
            losses = evaluate(self._job, trainer)
            log(f"before: {', '.join(f'{name} {x:.3f}' for name, x in losses.items())}")
        return losses

    def answers_beside(self, trained: Transformer) -> list[str]:
        """Lines with the first answers and those of the trained model."""
        first = self._known.get("answers") or self._answers.without_adapters(trained)
        return self._answers.compared(first, self._answers.generate(trained))
