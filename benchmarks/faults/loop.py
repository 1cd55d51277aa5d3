"""A custom loop from pretrained weights to an export, with dropout, BatchNorm and donation."""

import os
import sys
import threading
import time
import traceback
from pathlib import Path
from typing import Any

import jax
import numpy as np
import optax
from flax import nnx
from safetensors.numpy import save_file

import jdml
from benchmarks.faults import tiny
from jdml.aggregate import consensus_admm
from jdml.communicate.codecs import int8
from jdml.train import Checkpointer

METHODS = ("int8", "admm")
_WIDTH = 256
_TABLE: dict[str, Any] = {
    "rename": {r"\.": "/", "weight": "kernel"},
    "transpose": "kernel",
    "skip": "^norm/",
}
# A process is in the first phase whose module is on the stack of its main thread.
_MODULE_OF_PHASE = {
    "export": "jdml.weights.exporting",
    "load": "jdml.weights.loading.loader",
    "restore": "jdml.custom_step.restoring",
    "save": "jdml.train.saving.writing",
    "step": "jdml.custom_step",
}


class Model(nnx.Module):
    """Two pretrained layers around a new BatchNorm."""

    def __init__(self) -> None:
        rngs = nnx.Rngs(0)
        self.body = nnx.Linear(_WIDTH, _WIDTH, use_bias=False, rngs=rngs)
        self.norm = nnx.BatchNorm(_WIDTH, rngs=rngs)
        self.dropout = nnx.Dropout(0.1, rngs=rngs)
        self.head = nnx.Linear(_WIDTH, _WIDTH, use_bias=False, rngs=rngs)

    def __call__(self, x: jax.Array) -> jax.Array:
        return self.head(self.dropout(nnx.relu(self.norm(self.body(x)))))


def write_source(folder: Path) -> None:
    """Writes the pretrained weights into a run's folder, with PyTorch's names."""
    source = folder / "source"
    source.mkdir(parents=True)
    body, head = np.random.default_rng(0).standard_normal((2, _WIDTH, _WIDTH), np.float32) / 16
    save_file({"body.weight": body, "head.weight": head}, source / "model.safetensors")
    (source / "config.json").write_text("{}")


def train(folder: str) -> bool:
    """Trains with the method in ``$METHOD``, and exports; returns whether the run has finished."""
    tiny.configure()
    jdml.initialize()
    threading.Thread(target=_record_phases, args=(os.environ["PHASES"],), daemon=True).start()
    tx: Any = optax.adam(1e-2)
    options: dict[str, Any] = {"codec": int8()}
    if os.environ["METHOD"] == "admm":
        tx = consensus_admm(tx, "data", every=4, codec=int8())
        options = {"workers": "data", "loss_per_part": True}

    def create() -> tuple[Model, nnx.Optimizer[Model]]:
        model = jdml.load(Model, f"{folder}/source", **_TABLE)
        return model, nnx.Optimizer(model, tx, wrt=nnx.Param)

    step = jdml.jit(_train_step, mesh={"data": 2}, donate_argnums=(0, 1), **options)
    with Checkpointer(f"{folder}/checkpoints", keep=2) as saver:
        state, _, done = step.restore(saver, create, _make_batch(0))
        for number in range(done + 1, tiny.NUM_STEPS + 1):
            step(*state, _make_batch(number))
            stop = saver.reached_preemption(number)
            if stop or number % tiny.SAVE_EVERY == 0:
                saver.save(number, state)
            if stop:
                return False
    model, _ = step.consensus(state)
    new_names = {"^norm/": "norm.", "scale": "weight"}
    jdml.export(model, f"{folder}/export", like=f"{folder}/source", new_names=new_names, **_TABLE)
    return True


def _train_step(model: Model, optimizer: nnx.Optimizer[Model], x: jax.Array) -> Any:
    loss, grads = jdml.value_and_grad(lambda model: ((model(x) - x) ** 2).mean())(model)
    optimizer.update(model, grads)
    return loss


def _make_batch(number: int) -> np.ndarray:
    return np.random.default_rng(number).standard_normal((16, _WIDTH), np.float32)


def _record_phases(file: str) -> None:
    """Samples the main thread's phase every few milliseconds, and appends it to a file."""
    main = threading.main_thread()
    with open(file, "a", buffering=1) as samples:
        while frame := sys._current_frames().get(main.ident or 0):
            modules = {x.f_globals.get("__name__", "") for x, _ in traceback.walk_stack(frame)}
            for phase, prefix in _MODULE_OF_PHASE.items():
                if any(module.startswith(prefix) for module in modules):
                    print(phase, file=samples)
                    break
            time.sleep(0.005)
