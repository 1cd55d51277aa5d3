"""The Trainer on the user's own mesh gives the result of a plain Flax loop on one device."""

import functools
import re
import subprocess
import sys
from pathlib import Path

import jax
import numpy as np
import optax
import pytest
from flax import nnx
from jax import NamedSharding, P

import jdml
from jdml.aggregate import average_params, consensus_admm, mean_gradients
from jdml.communicate.codecs import int8
from jdml.sharding import Rules
from jdml.train.running.settings import HookResult
from tests.support.compiling import child_environment
from tests.trainer.mesh_models import (
    EXPLICIT_STYLES,
    SGD,
    Model,
    X,
    loss_fn,
    make_mesh,
    plain_loss,
    train_plainly,
)

pytestmark = pytest.mark.slow


def get_meshes(*trees):
    return {leaf.sharding.mesh for leaf in jax.tree.leaves(trees)}


@pytest.mark.parametrize("source", ["argument", "set_mesh", "weights"])
@pytest.mark.parametrize("style", ["annotated", "constraint", "shard_map", *EXPLICIT_STYLES])
def test_trains_on_the_users_mesh(style, source, capsys):
    mesh = make_mesh(style)
    with jax.set_mesh(mesh):
        model = Model(style) if source == "weights" else lambda: Model(style)
        batch = jax.device_put(X, P("batch"))
    with jax.set_mesh(mesh if source == "set_mesh" else None):
        given = mesh if source == "argument" else None
        trainer = jdml.Trainer(model, loss_fn, SGD, batch, mesh=given, ema=0.9)
        metrics = [trainer.step(batch), trainer.step(X)]
        trained = trainer.model
        assert get_meshes(metrics, trained, trainer.ema_model, trainer.abstract_state) == {mesh}
    assert trainer.mesh == mesh
    assert trainer.specs["up"]["kernel"].get_value() == P(None, "tp")
    assert "'batch' has the role data; 'tp' has the role model" in capsys.readouterr().out
    with jax.set_mesh(mesh):
        assert float(nnx.jit(loss_fn)(trained, batch)) == plain_loss(2)


@pytest.mark.parametrize("names", [("batch", "tp"), ("data", "model")], ids="-".join)
@pytest.mark.parametrize("style", ["constraint", "shard_map", "inferred shard_map"])
@pytest.mark.parametrize("method", ["int8", "local"])
def test_workers_use_the_users_data_axis(method, style, names):
    tx = optax.chain(SGD, average_params(names[0], every=1))
    if method == "int8":
        tx = optax.chain(mean_gradients(names[0], int8()), SGD)
    mesh = make_mesh(style, names)
    trainer = jdml.Trainer(lambda: Model(style, names), loss_fn, tx, X, mesh=mesh)
    trainer.step(X)
    assert trainer.evaluate(X)["loss"] == plain_loss(1, rel=1e-3 if method == "int8" else 1e-5)
    assert trainer.verify(X)


@pytest.mark.parametrize("style", ["constraint", "out_sharding"])
def test_inspection_and_odd_batches(style):
    with jax.set_mesh(make_mesh(style)):
        batch = jax.device_put(X, P("batch"))
        trainer = jdml.Trainer(Model(style), loss_fn, SGD, batch)
        assert trainer.verify(batch)
        assert not trainer.find_nan(batch)
        assert "has the role" in str(trainer.explain())
        trainer.lower_evaluation(batch).compile()
        assert trainer.evaluate([X[:3], X[3:]])["loss"] == plain_loss(0)
        np.testing.assert_allclose(trainer.predict(X[:3]), train_plainly(0)[:3], atol=1e-5)


@pytest.mark.parametrize("source", ["function", "generator", "resumable"])
@pytest.mark.parametrize("style", ["constraint", "out_sharding"])
def test_callbacks_and_loaders_see_the_users_mesh(style, source, tmp_path):
    def place(_=None):
        assert jax.sharding.get_mesh() == mesh
        return jax.device_put(X, P("batch"))

    class Resumable:
        __next__ = place
        state = dict
        restore = print

    def between(state, step, metrics, _):
        assert get_meshes(state, metrics, place()) == {mesh}
        return HookResult(state._replace(), step)

    mesh = make_mesh(style)
    batches = {"function": place, "generator": map(place, range(9)), "resumable": Resumable()}
    with jax.set_mesh(mesh):
        result = jdml.Trainer(Model(style), loss_fn, SGD, X).fit(
            batches[source],
            tmp_path,
            2,
            validation=map(place, range(1)),
            on_evaluation=lambda trainer: {"own": loss_fn(trainer.model, place())},
            on_start=place,
            between=between,
            plot=False,
        )
    assert get_meshes(result.params) == {mesh}
    assert result.rows[-1]["val_loss"] == plain_loss(2)
    assert result.rows[-1]["val_own"] == plain_loss(2)


@pytest.mark.parametrize("style", ["constraint", "out_sharding"])
def test_a_loss_may_name_the_users_data_axis(style):
    def with_count(model, x):
        count = jax.lax.psum((0 * x[:, 0] + 1).sum(), "batch")
        return loss_fn(model, x), {"examples": count, "workers": jax.lax.psum(1.0, "batch")}

    mesh = make_mesh(style)
    tx = optax.chain(mean_gradients("batch"), SGD)
    metrics = jdml.Trainer(lambda: Model(style), with_count, tx, X, mesh=mesh).step(X)
    assert float(metrics["examples"]) == len(X)
    assert float(metrics["workers"]) == mesh.shape["batch"]


def test_checkpoints_and_exports_pass_between_meshes(tmp_path):
    mesh = make_mesh("out_sharding")
    create = functools.partial(Model, "out_sharding")
    trainer = jdml.Trainer(create, loss_fn, SGD, X, mesh=mesh)
    trainer.fit([X], tmp_path, 1, plot=False)
    other = jdml.Trainer(Model, loss_fn, SGD, X, mesh={"x": 2}, axis_roles={"x": "fsdp"})
    other.fit([X], tmp_path, 2, plot=False)
    assert trainer.restore(tmp_path) == 2
    file = trainer.export(tmp_path / "exported")
    trainer.load(file)
    assert trainer.evaluate(X)["loss"] == plain_loss(2)
    loaded = jdml.load(create, file, mesh=mesh)
    with jax.set_mesh(mesh):
        for model in (loaded, jdml.load(create, tmp_path)):
            assert model.up.kernel.sharding == NamedSharding(mesh, P(None, "tp"))
            assert float(loss_fn(model, X)) == plain_loss(2)
    model = jdml.load(Model, file, mesh={"batch": 2, "fsdp": 2})
    assert float(loss_fn(model, X)) == plain_loss(2)


def test_other_names_compile_to_the_same_program():
    def measure(names):
        tx = consensus_admm(SGD, names[0], every=2, codec=int8())
        trainer = jdml.Trainer(Model, loss_fn, tx, X, mesh=dict.fromkeys(names, 2))
        compiled = trainer.lower().compile()
        collectives = re.findall(r"\S+ all-\S+\(", compiled.as_text())
        return collectives, compiled.memory_analysis().temp_size_in_bytes

    assert measure(("batch", "tp")) == measure(("data", "model"))


@pytest.mark.parametrize(
    "options", [{}, {"specs": P(None, "y")}, {"rules": Rules()}], ids=["own", "specs", "rules"]
)
@pytest.mark.parametrize("role", ["model", None])
def test_specs_have_the_users_names(role, options):
    create = functools.partial(Model, "annotated", ("x", "y"))
    mesh = make_mesh(names=("x", "y"))
    roles = {"x": "data", "y": role}
    trainer = jdml.Trainer(create, loss_fn, SGD, X, mesh=mesh, axis_roles=roles, **options)
    trainer.step(X)
    assert trainer.model.up.kernel.sharding == NamedSharding(mesh, P(None, "y"))
    assert trainer.evaluate(X)["loss"] == plain_loss(1)


def test_an_explicit_model_without_annotations_is_sharded_only_for_training():
    def explicit_loss(model, x):
        return loss_fn(model, jax.reshard(x, P("batch")))

    with jax.set_mesh(make_mesh("out_sharding")):
        trainer = jdml.Trainer(Model, explicit_loss, SGD, X)
        trainer.step(X)
        assert all(map(any, jax.tree.leaves(trainer.specs)))
        assert float(explicit_loss(trainer.model, X)) == plain_loss(1)


def test_an_ambient_mesh_does_not_change_the_number_of_workers(capsys):
    with jax.set_mesh(make_mesh()):
        model = Model("annotated")
    trainer = jdml.Trainer(model, loss_fn, optax.chain(SGD, average_params("data", every=2)), X)
    assert trainer.mesh.shape["data"] == jax.device_count()
    assert "pass it as mesh=" in capsys.readouterr().out


@pytest.mark.parametrize("style", ["constraint", "shard_map", "out_sharding"])
def test_verify_shards_a_reference_that_fits_no_device(style):
    trainer = jdml.Trainer(
        lambda: Model(style), loss_fn, SGD, X, mesh=make_mesh(style), memory=2.5e6
    )
    result = trainer.verify(X)
    assert result
    assert result.reference.endswith("fits no single device")


def test_warnings():
    with pytest.warns(UserWarning, match="axis_roles={'y'"):
        jdml.Trainer(Model, loss_fn, SGD, X, mesh=make_mesh(names=("batch", "y"))).step(X)
    with jax.set_mesh(make_mesh("out_sharding")), pytest.warns(UserWarning, match="Explicit axes"):
        _ = jdml.Trainer(Model, loss_fn, SGD, X).model


def test_errors():
    with pytest.raises(
        ValueError, match=r"mesh_models.py:\d+ names the axis 'batch', but the mesh"
    ):
        jdml.Trainer(lambda: Model("constraint"), loss_fn, SGD, X, mesh={"fsdp": 2})
    with pytest.raises(ValueError, match="axis_roles= describes your own mesh"):
        jdml.Trainer(Model, loss_fn, SGD, X, axis_roles={"x": "data"})
    with pytest.raises(ValueError, match="need an axis with the role 'data'"):
        jdml.Trainer(Model, loss_fn, mean_gradients("data"), X, mesh=make_mesh(names=("x", "y")))
    with jax.set_mesh(make_mesh("out_sharding")), pytest.raises(ValueError, match="use NumPy"):
        jdml.Trainer(Model, loss_fn, optax.sgd(jax.numpy.array(0.1)), X).lower()


PROGRAM = """
import sys
import jax, numpy as np
jax.config.update("jax_num_cpu_devices", 2)
import jdml
from jdml.runtime.hosts import initialize
from tests.trainer.mesh_models import SGD, X, Model, loss_fn, plain_loss
initialize()
for style, kind in ("constraint", "Auto"), ("out_sharding", "Explicit"):
    types = (jax.sharding.AxisType[kind],) * 2
    mesh = jax.sharding.Mesh(np.reshape(jax.devices(), (2, 2)), ("batch", "tp"), axis_types=types)
    own_rows = np.split(X, 2)[jax.process_index()]
    with jax.set_mesh(mesh):
        trainer = jdml.Trainer(Model(style), loss_fn, SGD, own_rows)
        trainer.fit([own_rows], f"{sys.argv[1]}/{style}", 1, plot=False)
        batch = jax.device_put(X, jax.P("batch"))
        trainer.step(batch)
        assert trainer.verify(own_rows)
        assert trainer.evaluate([own_rows[:3], own_rows[3:]])["loss"] == plain_loss(2)
        assert float(loss_fn(trainer.model, batch)) == plain_loss(2)
"""


def test_two_processes(tmp_path):
    program = tmp_path / "program.py"
    program.write_text(PROGRAM)
    done = subprocess.run(
        [sys.executable, "-m", "jdml", "launch", "-n", "2", "--", program, tmp_path],
        cwd=Path(__file__).parents[2],
        env=child_environment(),
        capture_output=True,
        text=True,
        timeout=600,
    )
    assert done.returncode == 0, done.stdout + done.stderr
