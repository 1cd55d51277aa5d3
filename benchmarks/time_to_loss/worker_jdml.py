"""A process that trains a plain NNX model with ``Trainer.fit``."""

import functools
import tempfile
from pathlib import Path

import jax
import numpy as np
import optax
from flax import nnx
from rich.console import Console
from safetensors.numpy import save_file

import jdml
from benchmarks.harness.jax_worker import JaxTrainer
from benchmarks.harness.worker import Job
from benchmarks.time_to_loss.curve import Curve, Recorder
from benchmarks.time_to_loss.problem import MOMENTUM, NUM_WORKERS, Batch, Task
from benchmarks.time_to_loss.worker import Contender, Setting
from jdml.aggregate import consensus_admm, mean_gradients
from jdml.communicate.codecs import int8, power_sgd
from jdml.runtime.messages import all_gather
from jdml.train import NotFiniteError


class MLP(nnx.Module):
    def __init__(self, task: Task, rngs: nnx.Rngs) -> None:
        self.layers = nnx.List([nnx.Linear(*shape, rngs=rngs) for shape in task.layers])

    def __call__(self, x: jax.Array) -> jax.Array:
        for layer in self.layers[:-1]:
            x = nnx.relu(layer(x))
        return self.layers[-1](x)


def loss_fn(model: MLP, batch: Batch) -> jax.Array:
    images, labels = batch
    return optax.softmax_cross_entropy_with_integer_labels(model(images), labels).mean()


def optimizer(setting: Setting, task: Task) -> optax.GradientTransformation:
    """The Optax chain of a setting."""
    sgd = optax.sgd(optax.linear_schedule(setting.learning_rate, 0, task.steps), MOMENTUM)
    admm = functools.partial(consensus_admm, sgd, "data", setting.rho, task.period)
    match setting.method:
        case "int8":
            return optax.chain(mean_gradients("data", int8()), sgd)
        case "int8, one message":
            return optax.chain(mean_gradients("data", int8(), "all_gather"), sgd)
        case "PowerSGD":
            return optax.chain(mean_gradients("data", power_sgd(setting.rank)), sgd)
        case "ADMM":
            return admm()
        case "ADMM from consensus":
            return admm(from_consensus=True)
        case "ADMM from consensus, int8":
            return admm(from_consensus=True, codec=int8())
    raise ValueError(f"no method {setting.method!r}")


class Worker(Contender):
    """Keeps the ``Trainer`` of each setting, so that only its first run compiles."""

    connected = staticmethod(JaxTrainer.connected)

    def __init__(self, job: Job) -> None:
        super().__init__(job)
        self.trainers: dict[Setting, jdml.Trainer] = {}

    def fit(self, setting: Setting, kernels: list[np.ndarray], batches: list[Batch]) -> Curve:
        if setting not in self.trainers:
            self.trainers[setting] = jdml.Trainer(
                lambda: MLP(self.task, nnx.Rngs(0)),
                loss_fn,
                optimizer(setting, self.task),
                batches[0],
                mesh={"data": NUM_WORKERS},
                # Like the peer, the others do not average the training loss in each step.
                local_steps=setting.method != "int8",
                console=Console(quiet=True),
            )
        trainer, recorder = self.trainers[setting], Recorder()

        def validate(trainer: jdml.Trainer) -> None:
            recorder.validate(
                trainer.step_number, lambda: trainer.evaluate(self.data.valid)["loss"]
            )

        with tempfile.TemporaryDirectory() as own:
            save_file(_named(kernels), Path(own, "first.safetensors"))
            folder = Path(all_gather(own, "the run's folder")[0])
            trainer.load(folder / "first.safetensors")
            try:
                trainer.fit(
                    batches,
                    folder / "run",
                    len(batches),
                    of_step=lambda step: recorder.after_step(step) or {},
                    on_evaluation=validate,
                    eval_every=self.task.eval_every,
                    stop_when=lambda _: recorder.has_reached(self.task.goal),
                    save_every=0,  # as the peer, which saves nothing
                    plot=False,
                )
            except NotFiniteError:  # tuning tries learning rates that are too high
                recorder.validate(trainer.step_number, lambda: np.nan)
            all_gather(None, "the end of the run")
        return recorder.curve


def _named(kernels: list[np.ndarray]) -> dict[str, np.ndarray]:
    biases = {f"layers/{i}/bias": np.zeros_like(x[0]) for i, x in enumerate(kernels)}
    return biases | {f"layers/{i}/kernel": x for i, x in enumerate(kernels)}


if __name__ == "__main__":
    Worker.main()
