"""The programs whose runs the Trainer of 0.4 (20d65f4c) has written into ``stored/0.4``.

In a checkout of a release, ``python -m tests.released.trainer_runs FOLDER`` writes each run as
Ctrl-C leaves it after three of six steps. ``NAME.safetensors`` and ``expected.json`` get the export
and the log of the same run without a stop.
"""

import functools
import json
import signal
import sys
import tempfile
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import nnx
from rich.console import Console

import jdml
from jdml.aggregate import consensus_admm
from jdml.train.running.settings import HookResult

STOPPED_AT, NUM_STEPS = 3, 6
# With AVX-512, NumPy rounds a power in float32 differently, and the cosine shows that.
*BATCHES, HELD_OUT = np.cos(np.float32(np.arange(6 * 8 * 4) ** 1.5)).reshape(6, 8, 4)


class Model(nnx.Module):
    def __init__(self, has_state):
        rngs = nnx.Rngs(0)
        self.norm = nnx.BatchNorm(4, momentum=0.5, rngs=rngs) if has_state else jnp.tanh
        self.drop = nnx.Dropout(0.25, rngs=rngs) if has_state else jnp.tanh
        self.layers = nnx.List([nnx.Linear(4, 4, rngs=rngs) for _ in range(4)])

    def __call__(self, x):
        x = self.drop(self.norm(x))
        for layer in self.layers:
            x += jnp.tanh(layer(x))
        return x


def loss_fn(model, x):
    return jnp.mean((model(x) - x[:, ::-1]) ** 2)


class Writing(Model):
    """0.4 has dropped the writes to the teacher, and rounded the size to an integer."""

    def __init__(self):
        super().__init__(has_state=True)
        self.teacher, self.size = nnx.Param(jnp.zeros(4)), nnx.Variable(0)

    def __call__(self, x):
        self.teacher[...] = jax.lax.stop_gradient(self.teacher + self.layers[0].bias) / 2
        self.size.set_value(self.size.get_value() + 1.5)
        return super().__call__(x + self.teacher) / self.size.get_value()


def is_kernel(params):
    """In 0.4, every path ended in ``value``."""
    return jax.tree.map_with_path(lambda path, _: "kernel" in str(path[-1]), params)


ADAMW = optax.adamw(optax.linear_schedule(0.05, 0.01, NUM_STEPS))
RUNS = {
    "plain": (ADAMW, {"mesh": {"data": 2}}),
    "averaged": (ADAMW, {"mesh": {"data": 2}, "ema": 0.8, "accumulate": 2, "frozen": "^layers/0"}),
    "writing": (
        optax.multi_transform({True: optax.sgd(0.1, 0.9), False: ADAMW}, is_kernel),
        {"mesh": {"data": 2}, "ema": 0.8, "frozen": "teacher"},
    ),
    "stages": (ADAMW, {"mesh": {"stage": 2}}),
    "workers": (
        consensus_admm(ADAMW, "data", rho=0.1, every=2, from_consensus=False),
        {"mesh": {"data": 2}},
    ),
}


def trainer_of(name):
    optimizer, options = RUNS[name]
    create = Writing if name == "writing" else lambda: Model(has_state=name == "plain")
    quiet = Console(quiet=True)
    return jdml.Trainer(create, loss_fn, optimizer, BATCHES[0], console=quiet, **options)


def fit(name, folder, **options):
    trainer = trainer_of(name)
    if name in ("plain", "writing"):
        options |= {"validation": HELD_OUT, "eval_every": 2, "best": "val_loss"}
    return trainer, trainer.fit(BATCHES, folder, NUM_STEPS, **options)


def interrupt(state, number, *_, at=STOPPED_AT):
    if number == at:
        signal.raise_signal(signal.SIGINT)
    return HookResult(state, number)


def write(folder, names, fit, stopped_at=STOPPED_AT):
    losses, stop = {}, functools.partial(interrupt, at=stopped_at)
    for name in names:
        assert not fit(name, folder / name, between=stop)[1].finished
        (folder / name / "loss.png").unlink()
        with tempfile.TemporaryDirectory() as whole:
            trainer, result = fit(name, whole)
        trainer.export(folder / f"{name}.safetensors")
        losses[name] = [row["loss"] for row in result.rows]
    (folder / "expected.json").write_text(json.dumps(losses, indent=1) + "\n", "utf-8")


if __name__ == "__main__":
    jax.config.update("jax_num_cpu_devices", 2)
    write(Path(sys.argv[1]), RUNS, fit)
