"""Verifies one loss and optimizer in the Trainer, or in a step of ``jdml.jit``."""

import optax
import pytest

import jdml

in_both_entry_points = pytest.mark.parametrize("entry_point", ["Trainer", "jit"])
SGD = optax.sgd(0.1)


def verify(entry_point, weights, loss_fn, batch, optimizer=SGD, **options):
    options = {"mesh": {"data": 2}} | options
    if entry_point == "Trainer":
        return jdml.Trainer(weights, loss_fn, optimizer, batch, **options).verify(batch)

    def train(weights, opt_state, batch):
        updates, opt_state = optimizer.update(
            jdml.grad(loss_fn)(weights, batch), opt_state, weights
        )
        return optax.apply_updates(weights, updates), opt_state

    step = jdml.jit(train, **options)
    return step.verify(*step.init(lambda: (weights, optimizer.init(weights)), batch), batch)
