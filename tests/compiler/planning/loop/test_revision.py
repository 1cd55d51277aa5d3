"""A plan whose estimate the compiler refutes is revised, and still gives one device's result."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jdml
from jdml.aggregate import mean_gradients
from jdml.compiler.costs import factors
from jdml.compiler.planning.loop import measure as measuring
from jdml.runtime import plan_store
from jdml.sharding import to_host
from tests.support.estimates import estimating
from tests.support.two_processes import launch

MEMORY = 4e6
BATCH = np.random.default_rng(0).normal(size=(8, 64, 64)).astype("float32")
PLAIN_MESH = {"data": 4, "fsdp": 1, "model": 1}


def create():
    up, down = jax.random.normal(jax.random.key(0), (2, 64, 1024)) / 16
    return {"up": up, "down": down.T}


def loss_fn(weights, x):
    return jnp.square(jnp.tanh(x @ weights["up"]) @ weights["down"]).mean()


def train_step(weights, x, grad=jdml.grad):
    return jax.tree.map(jnp.subtract, weights, grad(loss_fn)(weights, x))


def assert_is_one_step(weights, x=BATCH):
    expected = train_step(create(), x, jax.grad)
    for name, weight in to_host(weights).items():
        np.testing.assert_allclose(weight, expected[name], atol=1e-6)


def make_step(memory=MEMORY, **options):
    return jdml.jit(
        train_step, donate_argnums=0, devices=jax.devices()[:4], memory=memory, **options
    )


def make_trainer(model=create, optimizer=None, memory=MEMORY, **options):
    options |= {"devices": jax.devices()[:4], "memory": memory}
    return jdml.Trainer(model, loss_fn, optimizer or optax.sgd(1.0), BATCH, **options)


@pytest.fixture(autouse=True)
def plans(tmp_path, monkeypatch):
    monkeypatch.setattr(plan_store, "_get_folder", lambda: str(tmp_path / "plans"))
    monkeypatch.setattr("jdml.compiler.planning.budget.count_other_array_bytes", lambda *_: 0)


def test_an_overestimate_ends_with_the_plain_step_and_a_restart_searches_nothing(capsys):
    with estimating(12) as measure:
        step = make_step()
        assert_is_one_step(step(create(), BATCH))
        printed = capsys.readouterr().out
        assert "8 micro-batches" in printed
        assert printed.count("jdml: mesh") == printed.count("jdml: mesh data=4") == 1
        assert step.mesh.shape == PLAIN_MESH
        assert "micro-batches are" not in str(step.explain())
        assert measure.call_count == 2
        assert make_step().abstract_state(create, BATCH)["up"].sharding.mesh == step.mesh
        make_step().lower(jax.eval_shape(create), BATCH)
        assert measure.call_count == 2


@pytest.mark.slow
def test_a_plan_without_savings_compiles_once():
    with estimating(1) as measure:
        make_step()(create(), BATCH)
    assert measure.call_count == 1


@pytest.mark.slow
@pytest.mark.parametrize(("axis", "factor"), [("model", 12), ("data", 5)])
def test_a_given_mesh_stays_and_loses_its_micro_batches(axis, factor, capsys):
    with estimating(factor):
        step = make_step(mesh={axis: 4})
        assert_is_one_step(step(create(), BATCH))
    assert "micro-batches" in capsys.readouterr().out
    assert step.mesh.shape[axis] == 4
    assert "micro-batches are" not in str(step.explain())


@pytest.mark.slow
def test_a_plain_step_that_is_too_large_leaves_a_third_compilation():
    with estimating(4) as measure:
        step = make_step(memory=1.8e6, mesh={"model": 4}, remat="none")
        assert_is_one_step(step(create(), BATCH))
    assert measure.call_count == 3
    assert "gradients of 2 micro-batches" in str(step.explain())


@pytest.mark.slow
def test_a_compiled_step_that_is_slower_does_not_replace_the_first(monkeypatch):
    seconds = iter([1.0, 2.0, 3.0])
    monkeypatch.setattr(measuring, "_add_time", lambda x, *_: x._replace(seconds=next(seconds)))
    with estimating(12) as measure:
        step = make_step()
        assert_is_one_step(step(create(), BATCH))
    assert "gradients of 8 micro-batches" in str(step.explain())
    assert measure.call_count <= factors.CHEAP_COMPILATIONS


@pytest.mark.slow
def test_init_creates_the_state_on_the_revised_mesh():
    with estimating(12) as measure:
        step = make_step()
        weights = step.init(create, BATCH)
        assert weights["up"].sharding.mesh.shape == PLAIN_MESH
        assert_is_one_step(step(weights, BATCH))
    assert measure.call_count == 2


@pytest.mark.slow
@pytest.mark.parametrize("first_use", ["step", "mesh", "evaluate", "arrays"])
def test_a_trainer_revises_its_mesh_before_anything_depends_on_it(first_use, capsys):
    with estimating(12) as measure:
        trainer = make_trainer(create() if first_use == "arrays" else create)
        assert measure.call_count == 0
        if first_use == "mesh":
            assert trainer.mesh.shape == PLAIN_MESH
        if first_use == "evaluate":
            trainer.evaluate(BATCH)
        trainer.step(BATCH)
    assert measure.call_count == 2
    assert trainer.mesh.shape == PLAIN_MESH
    printed = capsys.readouterr().out
    assert printed.count("jdml: mesh") == printed.count("jdml: mesh data=4") == 1
    assert trainer.model["up"].sharding.mesh == trainer.mesh
    assert_is_one_step(trainer.model)


@pytest.mark.slow
def test_a_step_after_an_early_compilation_reads_the_current_arrays():
    def scaled_loss(weights, x):
        return scale * loss_fn(weights, x)

    scale = jnp.zeros(())
    with estimating(12):
        options = {"devices": jax.devices()[:4], "memory": MEMORY}
        trainer = jdml.Trainer(create, scaled_loss, optax.sgd(1.0), BATCH, **options)
        assert trainer.mesh.shape == PLAIN_MESH
        scale = jnp.ones(())
        trainer.step(BATCH)
    assert_is_one_step(trainer.model)


@pytest.mark.slow
@pytest.mark.parametrize("validation", [None, [BATCH]])
def test_a_run_resumes_on_its_revised_mesh_without_a_search(validation, tmp_path, monkeypatch):
    monkeypatch.setattr(plan_store, "_get_folder", lambda: None)
    with estimating(12) as measure:
        for num_steps in (1, 2):
            trainer = make_trainer()
            result = trainer.fit(
                [BATCH] * 2, tmp_path, num_steps, validation=validation, plot=False
            )
            assert trainer.mesh.shape == PLAIN_MESH
            assert measure.call_count == 2
    assert result.rows[-1]["bytes_sent"] > 0


@pytest.mark.slow
def test_a_trainer_that_shows_its_mesh_first_finds_it_in_the_cache():
    with estimating(12) as measure:
        for _ in range(2):
            assert make_trainer().mesh.shape == PLAIN_MESH
    assert measure.call_count == 2


@pytest.mark.slow
def test_the_number_of_workers_is_not_revised():
    with estimating(6):
        trainer = make_trainer(optimizer=optax.chain(mean_gradients("data"), optax.sgd(1.0)))
        planned = trainer._state.planner.mesh
        trainer.step(BATCH)
    assert trainer.mesh == planned
    assert planned.shape["data"] < 4


@pytest.mark.slow
@pytest.mark.parametrize("way", ["jit", "trainer"])
def test_a_step_that_fits_no_planned_policy_gets_another_mesh(way):
    with estimating(0.1):
        if way == "jit":
            step = make_step(memory=1.6e6)
            weights = step(create(), BATCH)
        else:
            step = make_trainer(memory=1.6e6)
            step.step(BATCH)
            weights = step.model
    assert step.mesh.shape["model"] > 1
    assert_is_one_step(weights)


TWO_PROCESSES = """
import sys, jax
jax.config.update("jax_num_cpu_devices", 2)
import jdml
from tests.compiler.planning.loop.test_revision import *

own = np.split(BATCH, 2)[jdml.initialize().process_id]
with estimating(12) as measure:
    step = jdml.jit(train_step, donate_argnums=0, memory=MEMORY)
    assert_is_one_step(step(create(), own))
    for _ in range(2):
        trainer = jdml.Trainer(create, loss_fn, optax.sgd(1.0), own, memory=MEMORY)
        trainer.fit([own], sys.argv[1], 1, plot=False)
        assert_is_one_step(trainer.model)
    assert step.mesh.shape == trainer.mesh.shape == PLAIN_MESH
    assert measure.call_count == 4

    trainer = jdml.Trainer(create, loss_fn, optax.sgd(1.0), own, memory=MEMORY)
    if jax.process_index() == 1:  # One process alone may read the mesh.
        assert trainer.mesh.shape["model"] == 4
    trainer.step(own)
    assert trainer.mesh.shape["model"] == 4
    assert_is_one_step(trainer.model)
"""


@pytest.mark.slow
@pytest.mark.never_sampled
def test_two_processes_revise_alike(tmp_path):
    (script := tmp_path / "program.py").write_text(TWO_PROCESSES)
    output = launch(script, tmp_path / "run")
    assert output.count("planning again, for data=4") == 2
    assert output.count("stays because the program has read it") == 1
