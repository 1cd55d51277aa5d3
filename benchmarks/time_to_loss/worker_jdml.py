"""A process that trains a plain NNX model with ``Trainer.fit`` and its default arguments."""

import functools
import statistics
import tempfile
import time
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import nnx
from safetensors.numpy import save_file

import jdml
from benchmarks.harness.jax_worker import JaxTrainer
from benchmarks.harness.worker import Job
from benchmarks.time_to_loss.curve import Recorder
from benchmarks.time_to_loss.models_flax import PROGRAMS
from benchmarks.time_to_loss.task import Batch, Weights
from benchmarks.time_to_loss.worker import Contender, Setting
from jdml.aggregate import average_params, consensus_admm, mean_gradients
from jdml.communicate import error_feedback
from jdml.communicate.codecs import int2, int4, int8, power_sgd
from jdml.runtime.messages import all_gather
from jdml.train import NotFiniteError

CODECS = {"int4": int4, "int2": int2}
"""Those that get error feedback."""


def distributed(
    inner: optax.GradientTransformation, setting: Setting
) -> optax.GradientTransformation:
    """The optimizer with a setting's method."""
    create_codec = CODECS.get(setting.codec or setting.method)
    codec = create_codec and error_feedback(create_codec())
    match setting.method:
        case "exact":
            return inner
        case "int8":
            return optax.chain(mean_gradients("data", int8()), inner)
        case "int4" | "int2":
            return optax.chain(mean_gradients("data", codec), inner)
        case "PowerSGD":
            return optax.chain(mean_gradients("data", power_sgd(setting.rank)), inner)
        case "local SGD":
            return optax.chain(inner, average_params("data", setting.period, codec=codec))
        case "ADMM":
            return consensus_admm(inner, "data", every=setting.period, codec=codec)
    raise ValueError(f"no method {setting.method!r}")


class Worker(Contender):
    """Keeps the ``Trainer`` of each setting, so that only its first run compiles."""

    connected = staticmethod(JaxTrainer.connected)

    def __init__(self, job: Job) -> None:
        super().__init__(job)
        model, self.loss_fn, self.optimizer = PROGRAMS[type(self.task)]
        self.create = lambda: model(self.task, nnx.Rngs(0))
        self.trainers: dict[Setting, jdml.Trainer] = {}

    def library(self) -> str:
        return f"jax {jax.__version__}"

    def fit(
        self,
        setting: Setting,
        weights: Weights,
        batches: list[Batch],
        rates: np.ndarray,
        run: Recorder,
    ) -> None:
        if setting not in self.trainers:
            inner = self.optimizer(lambda count: jnp.asarray(rates)[count])
            optimizer = distributed(inner, setting)
            self.trainers[setting] = jdml.Trainer(self.create, self.loss_fn, optimizer, batches[0])
        trainer = self.trainers[setting]

        def validate(trainer: jdml.Trainer) -> None:
            jax.block_until_ready(jax.live_arrays())  # the clock covers all that is in flight
            run.validate(trainer.step_number, lambda: trainer.evaluate(self.data.valid)["loss"])

        with tempfile.TemporaryDirectory() as own:
            save_file(weights, Path(own, "first.safetensors"))
            folder = Path(all_gather(own, "the run's folder")[0])
            trainer.load(folder / "first.safetensors")
            try:
                trainer.fit(
                    batches,
                    folder / "run",
                    len(batches),
                    on_evaluation=validate,
                    eval_every=self.task.eval_every,
                    stop_when=lambda _: run.is_done,
                    plot=False,  # it would be drawn after the clock has stopped
                )
            except NotFiniteError:  # tuning tries learning rates that are too high
                run.validate(len(batches), lambda: np.nan)
            all_gather(None, "the end of the run")

    def step_seconds(self) -> float:
        """The median time of a step under ``jax.jit`` that exchanges nothing."""
        graph, params = nnx.split(self.create())
        optimizer = self.optimizer(lambda _: 1e-3)

        @functools.partial(jax.jit, donate_argnums=(0, 1))
        def step(params: Any, state: Any, batch: Batch) -> Any:
            gradients = jax.grad(lambda x: self.loss_fn(nnx.merge(graph, x), batch))(params)
            updates, state = optimizer.update(gradients, state, params)
            return optax.apply_updates(params, updates), state

        state, seconds = optimizer.init(params), []
        for batch in self.data.batches(0, self.task.eval_every):
            begin = time.perf_counter()
            params, state = jax.block_until_ready(step(params, state, batch))
            seconds.append(time.perf_counter() - begin)
        return statistics.median(seconds)


if __name__ == "__main__":
    Worker.main()
