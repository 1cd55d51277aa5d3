"""What a step reuses: the plans in the compilation cache, and the trace of its function."""

from unittest import mock

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import jdml
from jdml.compiler import plan_store
from jdml.compiler.drivers.activations import ActivationSharder
from jdml.compiler.planning import sharding_plan
from jdml.compiler.planning.loop import run
from tests.custom_step.programs import assert_close, normal

DEVICES = jax.devices()[:2]


@pytest.fixture
def folder(tmp_path, monkeypatch):
    monkeypatch.setattr(plan_store, "_get_folder", lambda: str(tmp_path / "cache"))
    return tmp_path / "cache"


def test_the_store_can_be_turned_off(monkeypatch):
    store = plan_store.PlanStore(lambda: "program")
    for value, is_off in {"": False, "0": True, "False": True}.items():
        monkeypatch.setenv("JDML_STORE_PLANS", value)
        assert (store.find(DEVICES).path is None) == is_off
    monkeypatch.setenv("JDML_STORE_PLANS", "never")
    with pytest.raises(ValueError, match="JDML_STORE_PLANS"):
        store.find(DEVICES)


def test_a_damaged_entry_is_a_miss(folder):
    store = plan_store.PlanStore(lambda: "program")
    entry = store.find(DEVICES)
    entry.save({"size": 12345})
    assert store.find(DEVICES).record == {"size": 12345}
    text = entry.path.read_text()
    for damaged in ("", "[]", text[:-9], text.replace("12345", "12346")):
        entry.path.write_text(damaged)
        assert store.find(DEVICES).record is None


def test_a_cache_that_cannot_be_written_warns(folder):
    folder.touch()
    with pytest.warns(UserWarning, match="A restart will plan again"):
        plan_store.PlanStore(lambda: "program").find(DEVICES).save({"size": 1})


def test_processes_with_different_programs_all_search(folder, monkeypatch):
    store = plan_store.PlanStore(lambda: "program")
    store.find(DEVICES).save({"size": 1})
    monkeypatch.setattr(plan_store, "all_gather", lambda own, _: [own, ["other", None]])
    assert store.find(DEVICES).record is None


def start(rows=4096, activation=jnp.tanh, shift=0, **options):
    """Runs a new step that needs micro-batches; returns its searches and its report."""

    def loss_fn(w, x):
        return activation(activation(x @ w[0] + np.full(256, shift, np.float32)) @ w[1]).mean()

    w, x = [normal(4, 256), normal(256, 4) / 16], normal(rows, 4)
    step = jdml.jit(jdml.grad(loss_fn), **{"devices": DEVICES, "memory": 1e6} | options)
    with (
        mock.patch.object(sharding_plan, "plan_mesh", wraps=sharding_plan.plan_mesh) as for_mesh,
        mock.patch.object(run, "propose", wraps=run.propose) as for_memory,
        mock.patch("jdml.compiler.planning.budget.count_other_array_bytes", return_value=0),
    ):
        assert_close(step(w, x), jax.grad(loss_fn)(w, x))
    return for_mesh.called + for_memory.called, str(step.explain())


@pytest.mark.slow
@pytest.mark.parametrize(("finding", "num_checks"), [(None, 1), ("It sends too much.", 2)])
@pytest.mark.filterwarnings("ignore:It sends too much")
def test_a_restart_checks_the_traffic_again_only_after_a_warning(folder, finding, num_checks):
    with mock.patch.object(ActivationSharder, "_describe_excess_traffic") as check:
        check.return_value = finding
        start()
        start()
    assert check.call_count == num_checks


@pytest.mark.slow
@pytest.mark.parametrize(
    "change",
    [
        {"rows": 2048},
        {"activation": jnp.sin},
        {"shift": 1},
        {"remat": "none"},
        {"devices": jax.devices()[:4]},
    ],
)
def test_a_restart_searches_only_after_a_change(folder, change):
    first, second = (start() for _ in range(2))
    assert "micro-batches" in first[1]
    assert (first[0], second[0], start(**change)[0]) == (2, 0, 2)
    assert first[1] == second[1]


@pytest.mark.slow
@pytest.mark.parametrize("uses_init", [False, True])
def test_a_step_reads_its_globals_once_at_the_first_call(uses_init):
    seen = []

    @jdml.jit(mesh={"data": 2})
    def step(w, x):
        seen.append(rate)
        return w - rate * jdml.grad(lambda w: (x @ w).mean())(w)

    w, x, rate = jnp.zeros(4), np.ones((8, 4), np.float32), 1.0
    if uses_init:
        w = step.init(lambda: jnp.zeros(4), x)
    rate = 2.0
    np.testing.assert_allclose(step(w, x), -2)
    assert seen.count(2.0) == 1
