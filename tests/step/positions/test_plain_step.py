"""The plain step gives one device's result if it wins, and does no harm if it fails."""

import pytest

from jdml.compiler.gradient_passes.auto_sharding.insert import PlainInserter
from jdml.compiler.planning.loop import propose
from tests.step.positions.losses import CASES, MESH, assert_is_one_step, train

pytestmark = pytest.mark.slow

IS_PLAIN = "XLA shards the activations"


@pytest.fixture(autouse=True)
def plain_step_preferred(monkeypatch):
    def choose_plain(space, finalists, measurements):
        return max(finalists, key=lambda candidate: candidate.policy.is_plain)

    monkeypatch.setattr(propose._Proposer, "_sends_activations", lambda *_: True)
    monkeypatch.setattr(propose, "_choose_by_estimate", choose_plain)


@pytest.mark.parametrize("way", ["trainer", "jit"])
@pytest.mark.parametrize("case", ["windows", "7 clouds of 61", "253 edges", "45 pooled rows"])
def test_a_plain_step_has_the_result_of_one_device(case, way):
    loss_fn, batch, _ = CASES[case]
    weights, _, report = train(way, loss_fn, batch, mesh=MESH)
    assert IS_PLAIN in report
    assert_is_one_step(weights, loss_fn, batch)


@pytest.mark.parametrize("way", ["trainer", "jit"])
def test_the_first_step_runs_if_the_plain_one_fails(way, monkeypatch):
    attempts = []

    def fail(*arguments):
        attempts.append(arguments)
        raise RuntimeError("no plain step")

    monkeypatch.setattr(PlainInserter, "rewrite", fail)
    loss_fn, batch, _ = CASES["windows"]
    weights, _, report = train(way, loss_fn, batch, mesh=MESH)
    assert attempts
    assert IS_PLAIN not in report
    assert_is_one_step(weights, loss_fn, batch)
