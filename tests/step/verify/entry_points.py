"""Verifies and explains one loss and optimizer in the Trainer, or in a step of ``jdml.jit``."""

import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import optax
import pytest

import jdml

in_both_entry_points = pytest.mark.parametrize("entry_point", ["Trainer", "jit"])
SGD = optax.sgd(0.1)


class Subject(NamedTuple):
    """The methods of a step for its batch, and a function that returns its current state."""

    verify: Callable[[], Any]
    explain: Callable[[], Any]
    get_state: Callable[[], Any]


def prepare(entry_point, weights, loss_fn, batch, optimizer=SGD, num_steps=0, **options):
    options = {"mesh": {"data": 2}} | options
    if entry_point == "Trainer":
        trainer = jdml.Trainer(weights, loss_fn, optimizer, batch, **options)
        for _ in range(num_steps):
            trainer.step(batch)
        return Subject(lambda: trainer.verify(batch), trainer.explain, lambda: trainer.model)

    def train(weights, opt_state, batch):
        gradients = jdml.grad(loss_fn)(weights, batch)
        updates, opt_state = optimizer.update(gradients, opt_state, weights)
        return optax.apply_updates(weights, updates), opt_state

    step = jdml.jit(train, donate_argnums=(0, 1) if num_steps else (), **options)
    state = step.init(lambda: (weights, optimizer.init(weights)), batch)
    for _ in range(num_steps):
        state = step(*state, batch)
    return Subject(
        functools.partial(step.verify, *state, batch),
        functools.partial(step.explain, *state, batch),
        lambda: state,
    )


def verify(*arguments, **options):
    return prepare(*arguments, **options).verify()
