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
    """The baseline losses and sample answers that the report compares with the trained model's.

    A resumed run reads them from its checkpoint, unless the validation data or the evaluation sizes
    have changed. Create this object before calling ``job.program(model)``, because a pipeline may
    move the frozen parameters out of the model.
    """

    def __init__(self, job: Job[FinetuneOptions], model: Transformer) -> None:
        self._job, self._answers, options = job, Answers(job), job.options
        sizes = options.eval_batches, options.samples, options.sample_tokens
        inputs = [job.metadata.validation, *sizes]
        self._known = dict(job.metadata.before or {})
        if self._known.get("inputs") != inputs:
            job.console.print("Evaluating the model before training")
            self._known = {"inputs": inputs}
            # New adapters start as a no-op, so the baseline answers can be generated after training
            # with the adapters zeroed. In all other cases they must be generated now.
            if options.adapter is not None or not options.rank or options.train_tokens:
                self._known["answers"] = self._answers.generate(model)

    def evaluate(self, trainer: Trainer) -> tuple[Job[FinetuneOptions], dict[str, Any]]:
        """Returns the job with the initial losses in its metadata, and the log record of step 0."""
        job, options = self._job, self._job.options
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "evaluate: the loss is not finite")  # checked below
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
            # Compile the training step in the background. The training loop then hits JAX's cache,
            # or raises the same error again. This is for CPUs only, because an accelerator must be
            # idle during autotuning.
            if self._job.layout.platform == "cpu" and jax.process_count() == 1:
                pool.submit(lambda: trainer.lower().compile())
            losses = evaluate(self._job, trainer)
            log(f"before: {', '.join(f'{name} {x:.3f}' for name, x in losses.items())}")
        return losses

    def answers_beside(self, trained: Transformer) -> list[str]:
        """Returns report lines that compare the answers before and after training."""
        first = self._known.get("answers") or self._answers.without_adapters(trained)
        return self._answers.compared(first, self._answers.generate(trained))
