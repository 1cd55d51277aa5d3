"""Starts, restarts and runs avoid needless saving, planning and compiling. Nothing is timed."""

import contextlib
import gc
import json
import os
import subprocess
import sys

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import jdml
from jdml.compiler.planning.loop import run
from jdml.train import NotFiniteError
from jdml.train.monitor.metrics_log import read_metrics
from jdml.train.running import save_clock
from jdml.trainer import persistent_cache
from tests.support.compiling import compiling_lightly
from tests.support.one_weight import make, rows, saved_steps, weight

pytestmark = pytest.mark.usefixtures("without_pictures")

BATCH = np.linspace(0, 1, 8 * 4, dtype=np.float32).reshape(8, 4)


def linear():
    return nnx.Linear(4, 4, rngs=nnx.Rngs(0))


def squares(model, x):
    return jnp.mean(model(x) ** 2)


@pytest.fixture
def clock(monkeypatch):
    now = [0.0]
    monkeypatch.setattr(save_clock, "monotonic", lambda: now[0])
    return now


@pytest.mark.parametrize(
    ("seconds_of_save", "expected"), [(0, [60, 180, 420, 900, 1500, 2100]), (20, [60, 1060, 2060])]
)
def test_checkpoints_become_rarer_and_follow_their_cost(clock, seconds_of_save, expected):
    saves, saved = save_clock.SaveClock(), []
    for step in range(1, 2200):
        clock[0] += 1
        if saves.is_due_after(1):
            saved.append(step)
            with saves.saving():
                clock[0] += seconds_of_save
    assert saved == expected


@pytest.mark.parametrize(
    ("options", "expected"),
    [({}, [30, 90, 105]), ({"save_every": 0}, [105]), ({"if_not_finite": "back"}, [100, 105])],
)
def test_fit_saves_by_the_clock_unless_steps_matter(tmp_path, capsys, clock, options, expected):
    def batches(step):
        clock[0] = 2 * step + step / 64 + 3 * bool(step)
        return rows(1)

    make().fit(batches, tmp_path, 105, keep=9, **options)
    assert saved_steps(tmp_path) == expected
    assert capsys.readouterr().out.count("every 1 to 10 minutes") == (not options)


def test_a_device_that_runs_ahead_logs_and_saves_nothing_after_a_nan(tmp_path):
    trainer = make(mesh={"data": 1})
    with pytest.raises(NotFiniteError, match="loss of step 4 is nan"):
        trainer.fit(lambda step: rows(np.nan if step == 3 else 1), tmp_path, 9, save_every=3)
    assert [row["step"] for row in read_metrics(tmp_path / "metrics.jsonl")] == [1, 2, 3, 4]
    assert (saved_steps(tmp_path), weight(trainer)) == ([3], 0.875)
    assert "in step 4" in str(trainer.find_nan())


@pytest.mark.parametrize("how", ["fit", "step", "shorter step", "shorter fit", "fit in a mesh"])
def test_the_step_of_each_batch_shape_is_compiled_once(tmp_path, how):
    names, threshold = [], gc.get_threshold()
    batch = BATCH[:4] if "shorter" in how else BATCH

    def note(event, seconds, fun_name=None, **_):
        if event.endswith("backend_compile_duration"):
            names.append(fun_name)

    trainer = jdml.Trainer(linear, squares, optax.sgd(0.1), BATCH, mesh={"data": 2})
    jax.monitoring.register_event_duration_secs_listener(note)
    try:
        with jax.set_mesh(trainer.mesh) if "mesh" in how else contextlib.nullcontext():
            if "fit" in how:
                trainer.fit([batch], tmp_path, 1)
            else:
                trainer.step(batch)
    finally:
        jax.monitoring.unregister_event_duration_listener(note)
    assert names.count("jit(step)") == len({len(BATCH), len(batch)})
    assert gc.get_threshold() == threshold


def test_weights_from_the_quick_compilation_are_those_of_the_usual_one():
    def create():
        return nnx.Linear(33, 65, bias_init=nnx.initializers.normal(), rngs=nnx.Rngs(0))

    with compiling_lightly(False):
        trainer = jdml.Trainer(create, squares, optax.sgd(0.1), np.ones((8, 33)), mesh={"data": 1})
        made, usual = nnx.state(trainer.model), jax.jit(lambda: nnx.state(create()))()
    for ours, theirs in zip(jax.tree.leaves(made), jax.tree.leaves(usual), strict=True):
        np.testing.assert_array_equal(ours, theirs)


def test_a_state_that_changes_its_dtype_is_refused_without_a_further_trace():
    tx = optax.GradientTransformation(lambda _: jnp.int32(0), lambda x, n, _: (x, n + 0.5))
    with pytest.raises(ValueError, match=r"^opt_state leaf .* int32\[\] before a step"):
        make(tx)
    mesh = jdml.make_mesh({"data": -1})
    init, step = jdml.train.make_step(lambda w, x, _: ((w * x).mean(), {}), tx, mesh, None)
    with pytest.raises(ValueError, match="before a step"):
        step.lower(init.abstract(BATCH[0]), BATCH)


def test_a_plan_holds_while_program_and_devices_are_the_same(tmp_path, monkeypatch):
    usual = {"loss_fn": squares, "optimizer": optax.sgd(0.1), "batch": BATCH, "mesh": {"data": 2}}
    jdml.Trainer(linear, **usual).save(tmp_path)
    searches, search = [], run.propose
    monkeypatch.setattr(run, "propose", lambda *x: searches.append(1) or search(*x))

    def is_searched(**changes):
        searches.clear()
        jdml.Trainer(linear, **usual | changes).restore(tmp_path)
        return bool(searches)

    assert not is_searched(optimizer=optax.sgd(0.2))
    assert is_searched(mesh={"data": 4})
    assert is_searched(batch=BATCH[:4])
    assert is_searched(memory=1e9)
    assert is_searched(loss_fn=lambda model, x: squares(model, model(x)))


RESTARTED = """
import json, sys, jax, jdml, numpy as np, optax
from jdml.compiler.planning.loop import run

events, search = [], run.propose
run.propose = lambda *x: events.append("search") or search(*x)
jax.numpy.ones(1)  # JAX has compiled something before it gets a cache
jax.monitoring.register_event_listener(lambda name, **_: events.append(name.split("/")[-1]))
x, loss_fn = np.ones(4, "f"), lambda w, x: ((w - x) ** 2).mean()
trainer = jdml.Trainer(lambda: jax.numpy.zeros(1), loss_fn, optax.sgd(0.1), x)
trainer.restore("run", missing_ok=True)
trainer.step(x)
trainer.save("run")
print(json.dumps([jax.config.jax_compilation_cache_dir, events]))
"""


@pytest.mark.slow
def test_a_restart_finds_plan_and_programs_and_the_users_cache_stays(tmp_path):
    def start(**variables):
        variables |= {name: x for name, x in os.environ.items() if "CACHE" not in name}
        variables["XDG_CACHE_HOME"] = str(tmp_path)
        command = [sys.executable, "-c", RESTARTED]
        output = subprocess.check_output(command, cwd=tmp_path, env=variables, text=True)
        return json.loads(output.splitlines()[-1])

    folder, events = start()
    assert folder == str(tmp_path / "jdml/compiled")
    assert "search" in events
    (cut,) = tmp_path.glob("jdml/compiled/jit_step-*")
    cut.write_bytes(cut.read_bytes()[:100])  # as after a kill
    assert {"search", "cache_hits"} & set(start()[1]) == {"cache_hits"}
    assert cut.stat().st_size > 100
    assert len(list(tmp_path.glob("jdml/compiled/jit_step-*"))) == 1
    assert start(JAX_COMPILATION_CACHE_DIR="mine")[0] == "mine"


def test_cpu_processes_load_no_cached_program_whoever_has_connected_them(monkeypatch):
    """A loaded program would hang in its first round; conftest switches the cache on again."""
    monkeypatch.setattr(jax, "process_count", lambda: 2)
    persistent_cache.use_default_cache.__wrapped__()
    assert not jax.config.jax_enable_compilation_cache
