"""The programs that wrote the runs in ``stored/0.7`` with release 0.7 (120608ee).

In a checkout of that release, ``python -m tests.released.runs_0_7 FOLDER`` writes them. Each run
stops after 7 of 15 steps.

================  ====================================================================
sample            content
================  ====================================================================
``fsdp``          ``jdml.jit`` on an annotated NNX model with BatchNorm and dropout
``int8``          ``jdml.jit(codec=)`` on a ``TrainState``
``feedback``      ``jdml.jit(workers=)`` on a ``TrainState``, with error feedback
``admm``          ``jdml.jit(workers=)`` on the NNX model with FSDP, in the third round
``loader``        the Trainer's run of that name in 0.6, now with ``jdml.loader.2``,
                  ``jdml.progress.1`` and version 4 of the rules
================  ====================================================================
"""

import json
import sys
import tempfile
from pathlib import Path

import jax
import jax.numpy as jnp
import optax
from flax import nnx
from flax.training.train_state import TrainState
from rich.console import Console

import jdml
from jdml.aggregate import consensus_admm, mean_gradients
from jdml.communicate import error_feedback
from jdml.communicate.codecs import int8
from jdml.train import Checkpointer
from tests.released import trainer_runs_0_6
from tests.released.trainer_runs import write
from tests.released.trainer_runs_0_6 import (
    ADAMW,
    NUM_STEPS,
    SGD,
    STOPPED_AT,
    get_batch,
    init_params,
    mlp_loss,
    remove_machine_details,
)


def fit(name, folder, **options):
    return trainer_runs_0_6.fit(name, folder, steps_per_epoch=5, **options)


class Model(nnx.Module):
    def __init__(self):
        params = jax.tree.map(jnp.asarray, init_params())
        self.up = nnx.Param(params["up"], out_sharding=(None, "fsdp"))
        self.down = nnx.Param(params["down"], out_sharding=("fsdp", None))
        self.norm = nnx.BatchNorm(4, momentum=0.5, rngs=nnx.Rngs(0))
        self.drop = nnx.Dropout(0.25, rngs=nnx.Rngs(1))

    def loss(self, x):
        params = {"up": self.up[...], "down": self.down[...]}
        return mlp_loss(params, self.drop(self.norm(x)))


def nnx_program(tx):
    def create():
        model = Model()
        return model, nnx.Optimizer(model, tx, wrt=nnx.Param)

    def train_step(model, optimizer, x):
        loss, grads = jdml.value_and_grad(Model.loss)(model, x)
        optimizer.update(model, grads)
        return (model, optimizer), loss

    return create, train_step


def linen_program(tx):
    def create():
        return (TrainState.create(apply_fn=None, params=init_params(), tx=tx),)

    def train_step(state, x):
        loss, grads = jdml.value_and_grad(mlp_loss)(state.params, x)
        return (state.apply_gradients(grads=grads),), loss

    return create, train_step


# The program, and the options of jdml.jit.
LOOPS = {
    "fsdp": (nnx_program(ADAMW), {"mesh": {"fsdp": 2}}),
    "int8": (linen_program(SGD), {"mesh": {"data": 2}, "codec": int8()}),
    "feedback": (
        linen_program(optax.chain(mean_gradients("data", error_feedback(int8())), SGD)),
        {"mesh": {"data": 2}, "workers": "data"},
    ),
    "admm": (
        nnx_program(consensus_admm(ADAMW, "data", every=3)),
        {"mesh": {"data": 2, "fsdp": 2}, "workers": "data"},
    ),
}


def run_loop(name, folder, num_steps):
    """Resumes from the folder, and returns the losses of the steps it ran."""
    (create, train_step), options = LOOPS[name]
    step = jdml.jit(train_step, **options, donate_argnums=0, console=Console(quiet=True))
    losses = []
    with Checkpointer(folder) as saver:
        state, _, done = step.restore(saver, create, get_batch(0))
        for number in range(done, num_steps):
            state, loss = step(*state, get_batch(number))
            losses.append(float(loss.mean()))
        saver.save(num_steps, state)
    return losses


def write_loops(folder):
    expected = json.loads((folder / "expected.json").read_text("utf-8"))
    for name in LOOPS:
        run_loop(name, folder / name, STOPPED_AT)
        with tempfile.TemporaryDirectory() as uninterrupted:
            expected[name] = run_loop(name, uninterrupted, NUM_STEPS)
    (folder / "expected.json").write_text(json.dumps(expected, indent=1) + "\n", "utf-8")


if __name__ == "__main__":
    jax.config.update("jax_num_cpu_devices", 4)
    destination = Path(sys.argv[1]).absolute()
    write(destination, ["loader"], fit, STOPPED_AT)
    write_loops(destination)
    remove_machine_details(destination)
