"""The programs that wrote the runs in ``stored/0.6`` with release 0.6 (d0b1e584).

In a checkout of that release, ``python -m tests.released.trainer_runs_0_6 FOLDER`` writes them, as
``trainer_runs.py`` describes. Each run stops after 7 of 15 steps, in its second epoch.

================  ====================================================================
sample            content
================  ====================================================================
``int8``          workers with error feedback, a masked mean, BatchNorm and dropout
``admm``          the automatic ``rho``, in the third round
``seq``           attention on a mesh with a ``seq`` axis
``epochs``        ``fit(epochs=)`` on a list, which trains on the short last batch
``steps``         ``fit(num_steps=)`` on the same list, which drops that batch
``loader``        ``fit(epochs=)`` on a shuffling loader without ``state_dict``
``trainer_step``  a custom loop with ``Trainer.step`` and ``Trainer.save``
``jit_step``      a custom loop with ``jit_step`` and a ``Checkpointer``
================  ====================================================================
"""

import json
import sys
import tempfile
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax
from rich.console import Console

import jdml
from jdml.aggregate import consensus_admm, mean_gradients
from jdml.communicate import error_feedback
from jdml.communicate.codecs import int8
from jdml.sharding import jit_step
from jdml.train import Checkpointer
from tests.released.trainer_runs import write
from tests.released.trainer_runs_0_5 import Model, batches_of, loss_fn

STOPPED_AT, NUM_STEPS, NUM_EPOCHS = 7, 15, 3
ADAMW = optax.adamw(optax.linear_schedule(0.05, 0.01, NUM_STEPS))
SGD = optax.sgd(0.05, momentum=0.9)

EXAMPLES = np.float32(np.cos(np.arange(36 * 4) ** 1.5)).reshape(36, 4)
SEQUENCES = list(np.float32(np.cos(np.arange(5 * 2 * 16 * 4) ** 1.5)).reshape(5, 2, 16, 4))


def split_into_batches(examples):
    return [examples[start : start + 8] for start in range(0, len(examples), 8)]


BATCHES = split_into_batches(EXAMPLES)  # four of 8 examples, and one of 4
FULL_BATCHES = BATCHES[:-1]


class Loader:
    """Yields the examples in a different order in each epoch, and cannot save its position."""

    def __init__(self, epoch=0):
        self.epoch = epoch

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __len__(self):
        return len(BATCHES)

    def __iter__(self):
        return iter(split_into_batches(np.roll(EXAMPLES, 5 * self.epoch, axis=0)))


def init_params():
    weights = np.float32(np.sin(np.arange(64) ** 1.5)) / 2
    return {"up": weights[:32].reshape(4, 8), "down": weights[32:].reshape(8, 4)}


def mlp_loss(params, x):
    return jnp.mean((jnp.tanh(x @ params["up"]) @ params["down"] - x[:, ::-1]) ** 2)


def attention_loss(params, x):
    heads = (x @ params["up"]).reshape(*x.shape[:2], 2, 4)
    mixed = jax.nn.dot_product_attention(heads, heads, heads, is_causal=True)
    return jnp.mean((mixed.reshape(*x.shape[:2], 8) @ params["down"] - x[..., ::-1]) ** 2)


_INT8 = optax.chain(mean_gradients("data", error_feedback(int8())), SGD)
# The model, the loss, the optimizer, and a function that returns the batches.
RUNS = {
    "int8": (Model, loss_fn, _INT8, lambda: batches_of(8)),
    "admm": (init_params, mlp_loss, consensus_admm(ADAMW, "data", every=3), lambda: FULL_BATCHES),
    "seq": (init_params, attention_loss, ADAMW, lambda: SEQUENCES),
    "epochs": (init_params, mlp_loss, ADAMW, lambda: BATCHES),
    "steps": (init_params, mlp_loss, ADAMW, lambda: BATCHES),
    "loader": (init_params, mlp_loss, ADAMW, Loader),
}


def make_trainer(name):
    *task, make_batches = RUNS[name]
    mesh = {"seq": 2} if name == "seq" else {"data": 2}
    return jdml.Trainer(*task, next(iter(make_batches())), mesh=mesh, console=Console(quiet=True))


def fit(name, folder, **options):
    trainer, make_batches = make_trainer(name), RUNS[name][-1]
    length = {"epochs": NUM_EPOCHS} if name in ("epochs", "loader") else {"num_steps": NUM_STEPS}
    return trainer, trainer.fit(make_batches(), folder, **length, **options)


def get_batch(step):
    return FULL_BATCHES[step % len(FULL_BATCHES)]


def init_state():
    params = init_params()
    return params, ADAMW.init(params)


def train_step(state, batch, loss_fn=mlp_loss):
    params, opt_state = state
    loss, gradients = jax.value_and_grad(loss_fn)(params, batch)
    updates, opt_state = ADAMW.update(gradients, opt_state, params)
    return (optax.apply_updates(params, updates), opt_state), loss


def trainer_step_loop(folder, num_steps):
    trainer = make_trainer("steps")
    start = trainer.restore(folder, missing_ok=True)
    losses = [float(trainer.step(get_batch(n))["loss"]) for n in range(start, num_steps)]
    trainer.save(folder)
    return losses


def jit_step_loop(folder, num_steps):
    mesh = jdml.make_mesh({"fsdp": 2}, devices=jax.devices()[:2])
    specs = {"up": jax.P(None, "fsdp"), "down": jax.P("fsdp")}
    step, losses = jit_step(train_step, mesh, specs), []
    with Checkpointer(folder) as checkpointer:
        state, _, start = checkpointer.restore(init_state, mesh=mesh, specs=specs, missing_ok=True)
        for number in range(start, num_steps):
            state, loss = step(state, get_batch(number))
            losses.append(float(loss))
        checkpointer.save(num_steps, state)
    return losses


# Each resumes from its folder, and returns the losses of the steps it ran.
LOOPS = {"trainer_step": trainer_step_loop, "jit_step": jit_step_loop}


def write_loops(folder):
    expected = json.loads((folder / "expected.json").read_text("utf-8"))
    for name, loop in LOOPS.items():
        loop(folder / name, STOPPED_AT)
        with tempfile.TemporaryDirectory() as uninterrupted:
            expected[name] = loop(uninterrupted, NUM_STEPS)
    (folder / "expected.json").write_text(json.dumps(expected, indent=1) + "\n", "utf-8")


def remove_machine_details(folder):
    for file in list(folder.rglob("*.in-use*")):  # the locks name the host
        file.unlink()
    for file in folder.rglob("commit_success.txt"):
        file.write_text(file.read_text("utf-8").replace(f"{folder}/", ""), "utf-8")


if __name__ == "__main__":
    jax.config.update("jax_num_cpu_devices", 2)
    destination = Path(sys.argv[1]).absolute()
    write(destination, RUNS, fit, STOPPED_AT)
    write_loops(destination)
    remove_machine_details(destination)
