"""A ``Trainer`` of one weight, whose value shows which batches it was trained on."""

import signal

import numpy as np
import optax
from rich.console import Console

import jdml
from jdml.train import Checkpointer

SGD = optax.sgd(0.25)  # each step goes half of the way


def rows(value):
    return np.full((8, 1), value, np.float32)


def loss_fn(model, x):
    return ((model["w"] - x) ** 2).mean()


def make(optimizer=SGD, model=None, **options):
    options = {"mesh": {"data": 2}, "console": Console(width=500)} | options
    model = model or {"w": np.zeros(1, np.float32)}
    return jdml.Trainer(model, loss_fn, optimizer, rows(0), **options)


def weight(trainer):
    return trainer.model["w"][0].item()


def saved_steps(folder):
    return Checkpointer(folder / "checkpoints", read_only=True).steps()


def preempted(number):
    if number == 1:
        signal.raise_signal(signal.SIGTERM)
    return rows(1)
