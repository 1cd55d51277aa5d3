"""``local_steps="auto"`` skips communication between rounds whenever that changes no result."""

import io

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from rich.console import Console

from jdml.aggregate import average_params, consensus_admm, gossip, mean_gradients
from jdml.communicate.frequency import post_local
from jdml.communicate.topology import ring
from jdml.compiler.planning import sharding_plan
from jdml.sharding import collectives
from jdml.train import Privacy
from jdml.train.running.settings import HookResult
from jdml.train.task.sync_reason import SyncReason
from tests.trainer.programs import EQUINOX, LINEAR, LINEN, NNX, Program, assert_same, batch_at, make

SGD = optax.sgd(0.1)
LOCAL = optax.chain(SGD, average_params("data", every=3))
TWO = {"mesh": {"data": 2}}


class Stateful(nnx.Module):
    def __init__(self):
        self.w, self.seen = nnx.Param(jnp.ones(8)), nnx.BatchStat(jnp.zeros(8))


def with_state(update, reads=False):
    def loss_fn(model, batch):
        shift = model.seen[...] if reads else 0
        model.seen[...] = update(model.seen[...], batch["y"].mean(axis=0))
        return jnp.mean((model.w[...] + shift - batch["y"]) ** 2)

    return Program(Stateful, loss_fn)


def by_sign(old, x):
    return jax.lax.cond(x[0] > 0, lambda: old + x, lambda: old / 2)


PMEAN = Program(LINEAR.create, lambda *xs: jax.lax.pmean(LINEAR.loss_fn(*xs), "data"))
PLATEAU = optax.chain(SGD, optax.contrib.reduce_on_plateau(), average_params("data", every=3))
CASES = {
    "local SGD": (LINEAR, LOCAL, {}, True),
    "ADMM": (LINEAR, consensus_admm(SGD, "data", rho=1.0, every=3), {}, True),
    "schedule": (LINEAR, optax.chain(SGD, average_params("data", post_local(2, 4))), {}, True),
    "NNX": (NNX, LOCAL, {}, True),
    "Linen": (LINEN, LOCAL, {}, True),
    "Equinox": (EQUINOX, LOCAL, {}, True),
    "sum": (with_state(jnp.add), LOCAL, {}, True),
    "no rounds": (LINEAR, optax.chain(SGD, gossip("data", graph=ring)), {}, False),
    "equal weights": (LINEAR, optax.chain(mean_gradients("data"), SGD), {}, False),
    "one worker": (LINEAR, LOCAL, {"mesh": {"data": 1}}, False),
    "told": (LINEAR, LOCAL, {"local_steps": False}, False),
    "float16": (LINEAR, LOCAL, {"precision": "float16"}, SyncReason.LOSS_SCALE),
    "skips": (LINEAR, LOCAL, {"skip_not_finite": True}, SyncReason.SKIPS),
    "private": (LINEAR, LOCAL, {"privacy": Privacy(1, 1, 16, per_worker=True)}, SyncReason.PRIVACY),
    "pmean": (PMEAN, LOCAL, {}, SyncReason.LOSS_EXCHANGES),
    "plateau": (LINEAR, PLATEAU, {}, SyncReason.CHAIN_READS_LOSS),
    "read": (with_state(jnp.add, reads=True), LOCAL, {}, SyncReason.STATE_IS_READ),
    "maximum": (with_state(jnp.maximum), LOCAL, {}, SyncReason.STATE_IS_NOT_AFFINE),
    "product": (with_state(jnp.multiply), LOCAL, {}, SyncReason.STATE_IS_NOT_AFFINE),
    "branch": (with_state(by_sign), LOCAL, {}, SyncReason.STATE_IS_NOT_AFFINE),
}


@pytest.mark.quick("local SGD", "read", "maximum")
@pytest.mark.parametrize("name", CASES)
def test_steps_are_local_or_a_line_says_why_not(name):
    program, optimizer, options, expected = CASES[name]
    console = Console(file=io.StringIO(), width=400)
    trainer = make(program, optimizer, console=console, **TWO | options)
    said = console.file.getvalue()
    assert trainer._state.planner.example.program.function.config.local_steps == (expected is True)
    assert ("exchange nothing, not even" in said) == (expected is True)
    waits = [line for line in said.splitlines() if "wait for each other" in line]
    assert [x.endswith(expected.value) for x in waits] == [True] * isinstance(expected, SyncReason)


@pytest.mark.slow
@pytest.mark.parametrize("accumulate", [1, 2])
def test_statistics_dropout_and_metrics_are_those_of_workers_that_wait(accumulate):
    options = TWO | {"accumulate": accumulate, "loss_per_part": True}
    silent, waiting = (make(NNX, LOCAL, local_steps=x, **options) for x in ("auto", False))
    for number in range(4):
        found, expected = silent.step(batch_at(number)), waiting.step(batch_at(number))
        assert jax.tree.map(jax.typeof, found) == jax.tree.map(jax.typeof, expected)
        assert all(isinstance(x, jax.Array) for x in found.values())
        assert_same(found, expected)
    assert_same(silent.model, waiting.model)
    assert all(x.conditional for x in collectives(silent.lower().compile(), silent.mesh))


@pytest.mark.slow
def test_a_hook_gets_means_and_may_replace_the_state(tmp_path):
    def run(local_steps):
        seen = []

        def hook(state, number, metrics, stopping):
            seen.append(jax.device_get((state.model_state, metrics)))
            if number != 2:
                return HookResult(state, number) if number % 2 else None
            halved = jax.tree.map(lambda x: x / 2, state.model_state)
            return HookResult(state._replace(model_state=halved), number)

        trainer = make(with_state(jnp.add), LOCAL, local_steps=local_steps, **TWO)
        trainer.fit(batch_at, tmp_path / str(local_steps), 6, between=hook, plot=False)
        return seen, trainer.model

    found, expected = run("auto"), run(False)
    assert jax.tree.map(np.shape, found[0]) == jax.tree.map(np.shape, expected[0])
    assert_same(found[0], expected[0], atol=1e-6)
    assert_same(found[1], expected[1], atol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("optimizer", [LOCAL, optax.chain(mean_gradients("data"), SGD)])
def test_the_mesh_is_planned_for_the_loss_that_the_workers_get(optimizer, monkeypatch):
    planned, plan = [], sharding_plan.plan_mesh
    monkeypatch.setattr(
        sharding_plan, "plan_mesh", lambda *xs: planned.append(xs[0].task) or plan(*xs)
    )
    trainer = make(LINEAR, optimizer)
    assert [x.per_worker_reason for x in planned] == [trainer._state.task.per_worker_reason]
