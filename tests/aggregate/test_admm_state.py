"""A ``Trainer`` with ``consensus_admm`` goes on with another penalty, period or number of workers.

``tests/released`` has runs that began with the former default.
"""

import io

import jax
import numpy as np
import optax
import pytest
from rich.console import Console

import jdml
from jdml.aggregate import consensus_admm, prox_l2
from jdml.train import Checkpointer

X = np.random.default_rng(0).normal(size=(16, 4)).astype(np.float32)


def loss_fn(w, x):
    return ((x @ w - x[:, 0] ** 2) ** 2).mean() / 2


def trainer_of(workers=2, every=2, **options):
    optimizer = consensus_admm(optax.sgd(0.1), "data", every=every, **options)
    mesh = jdml.make_mesh({"data": workers}, devices=jax.devices()[:workers])
    console = Console(file=io.StringIO(), width=400)
    start = np.zeros(4, np.float32)
    return jdml.Trainer(start, loss_fn, optimizer, X, mesh=mesh, console=console), console.file


def saved(folder, **options):
    trainer, said = trainer_of(**options)
    for _ in range(8):
        trainer.step(X)
    trainer.save(folder)
    assert ("chooses rho" in said.getvalue()) == ("rho" not in options)
    return jax.device_get(trainer._state.held._live.arrays.opt_state)


def restored(folder, **options):
    trainer, said = trainer_of(**options)
    trainer.restore(folder)
    return jax.device_get(trainer._state.held._live.arrays.opt_state), said.getvalue()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("before", "after", "rho"),
    [
        ({"rho": 0.5}, {"rho": 2.0}, 2.0),
        ({"rho": 0.5}, {}, 0.5),
        ({}, {"rho": 2.0}, 2.0),
        ({}, {"every": 4}, 1 / (4 * 0.1)),  # the workers drift
    ],
)
def test_the_unscaled_duals_survive_another_penalty(tmp_path, before, after, rho):
    old, (new, said) = saved(tmp_path, **before), restored(tmp_path, **after)
    assert new.rho == new.metrics["admm_rho"] == pytest.approx(rho)
    assert "overrides" not in said
    assert np.abs(old.dual).min() > 0
    np.testing.assert_allclose(new.rho * new.dual, old.rho * old.dual, rtol=1e-6)


@pytest.mark.slow
def test_other_workers_keep_the_mean_dual_and_hear_of_the_objective(tmp_path):
    old = saved(tmp_path, workers=4, prox=prox_l2(2.0))
    new, said = restored(tmp_path, prox=prox_l2(2.0))
    np.testing.assert_allclose(new.dual.mean(0), old.dual.mean(0), atol=1e-6)
    assert "weighs 2 times as much" in said
    assert "Multiply its strength by 0.5" in said


def test_in_a_plain_tree_the_automatic_penalty_starts_from_a_fixed_one(tmp_path):
    fixed, automatic = (consensus_admm(optax.sgd(0.1), "data", rho) for rho in (1.0, None))
    start = jax.numpy.zeros(4)
    with Checkpointer(tmp_path) as checkpointer:
        checkpointer.save(1, {"opt_state": fixed.init(start)})
        state = checkpointer.restore({"opt_state": automatic.init(start)}).state["opt_state"]
    assert state.rho == 1
    jax.tree.map(np.testing.assert_array_equal, state.chosen, automatic.init(start).chosen)
