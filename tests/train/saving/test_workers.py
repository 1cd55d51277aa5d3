"""A run saved by four workers continues with two, eight or one, and keeps its residuals."""

import functools

import jax
import numpy as np
import optax
import pytest

from jdml.aggregate import average_params, mean_gradients
from jdml.communicate import error_feedback
from jdml.communicate.codecs import int8, power_sgd
from jdml.sharding import make_mesh
from jdml.sharding.paths import leaves_with_paths
from jdml.train import Checkpointer, make_step
from tests.train.problems import make_batch, pytree_problem

FEEDBACK = error_feedback(int8(16))
FOUR = {"data": 4, "model": 2}
MESHES = {
    "two": {"data": 2, "model": 2},
    "eight": {"slice": 2, "data": 4},
    "one": {"data": 1},
}


def build(shape, codec=FEEDBACK, make_tx=None):
    return built(tuple(shape.items()), codec, make_tx)


@functools.cache  # the tests share their compiled steps
def built(sizes, codec, make_tx):
    shape = dict(sizes)
    mesh = make_mesh(shape, devices=jax.devices()[: int(np.prod(list(shape.values())))])
    problem = pytree_problem(mesh)
    workers = tuple(a for a in mesh.axis_names if a != "model")
    tx = make_tx or optax.chain(mean_gradients(workers, codec), optax.adam(1e-2))
    init, step = make_step(problem.loss_fn, tx, mesh, workers, problem.specs)
    return init, step, problem.params


def train(state, step, first, num_steps):
    for i in range(first, first + num_steps):
        state, metrics = step(state, make_batch(i))
        assert np.isfinite(metrics["loss"])
    return state


@pytest.fixture(scope="module")
def saved(tmp_path_factory):
    """A folder with a checkpoint of four workers, and its residuals as NumPy arrays."""
    folder = tmp_path_factory.mktemp("four")
    init, step, params = build(FOUR)
    state = train(init(params, 0), step, 0, 3)
    with Checkpointer(folder) as checkpointer:
        checkpointer.save(3, state, wait=True)
    return folder, jax.tree.map(np.asarray, state._replace(key=0))


def restore(folder, abstract, **options):
    with Checkpointer(folder, read_only=True) as checkpointer:
        return checkpointer.restore(abstract, say=print, **options).state


def residuals(state):
    return [np.asarray(x) for x in jax.tree.leaves(state.opt_state[0])]


@pytest.mark.slow
@pytest.mark.parametrize("name", MESHES)
def test_the_sum_of_the_residuals_may_stay_and_training_goes_on(saved, name):
    folder, before = saved
    init, step, params = build(MESHES[name])
    abstract = init.abstract(params)
    state = restore(folder, abstract, residual="sum")
    assert [x.sharding for x in jax.tree.leaves(state)] == [
        x.sharding for x in jax.tree.leaves(abstract)
    ]
    assert any(np.abs(old).max() > 1e-4 for old in residuals(before))
    for new, old in zip(residuals(state), residuals(before), strict=True):
        rows = new.reshape(-1, *old.shape[1:])  # a single worker has no worker dim
        np.testing.assert_allclose(rows.sum(0), old.sum(0), atol=1e-7)
        if len(rows) == 2:
            np.testing.assert_array_equal(rows[0], old[0] + old[2])
        elif len(rows) == 8:
            np.testing.assert_array_equal(rows[:4], old)
    for new, old in [(state.params, before.params), (state.opt_state[1:], before.opt_state[1:])]:
        jax.tree.map(np.testing.assert_array_equal, new, old)
    state = train(state, step, 3, 2)
    assert int(state.step) == 5


@pytest.mark.slow
def test_the_mean_of_the_residuals_stays_by_default(saved, capsys):
    folder, before = saved
    for shape in (MESHES["two"], MESHES["eight"]):
        init, _, params = build(shape)
        state = restore(folder, init.abstract(params))
        assert "the residuals keep their mean" in capsys.readouterr().out
        for new, old in zip(residuals(state), residuals(before), strict=True):
            np.testing.assert_allclose(new.mean(0), old.mean(0), atol=1e-7)


@pytest.mark.slow
def test_as_many_workers_on_other_axes_keep_everything(saved):
    folder, before = saved
    init, _, params = build({"slice": 2, "data": 2})
    for policy in ("sum", "mean"):
        state = restore(folder, init.abstract(params), residual=policy)
        for new, old in zip(residuals(state), residuals(before), strict=True):
            np.testing.assert_array_equal(new, old)


@pytest.mark.slow
@pytest.mark.parametrize("shape", [FOUR, MESHES["two"]], ids=["four", "two"])
def test_a_reset_is_explicit_and_begins_with_zeros(saved, shape):
    folder, before = saved
    init, step, params = build(shape)
    abstract = init.abstract(params)
    state = restore(folder, abstract, residual="reset")
    assert not any(map(np.any, residuals(state)))
    jax.tree.map(np.testing.assert_array_equal, state.params, before.params)
    train(state, step, 3, 1)


@pytest.mark.slow
def test_another_codec_keeps_the_residuals_that_it_has_room_for(saved, capsys):
    folder, before = saved
    init, _, params = build(FOUR, None)
    state = restore(folder, init.abstract(params))
    jax.tree.map(np.testing.assert_array_equal, state.opt_state[1:], before.opt_state[1:])
    assert "left out of its state: 'residual'" in capsys.readouterr().out
    init, _, params = build(FOUR, power_sgd(1))
    kept = dict(leaves_with_paths(restore(folder, init.abstract(params)).opt_state[0].residual))
    old = before.opt_state[0].residual
    np.testing.assert_array_equal(kept["residual/in/kernel"], old["in"]["kernel"])


@pytest.mark.slow
def test_of_a_reducer_the_debt_moves_and_the_rest_stays(tmp_path):
    codec = power_sgd(1)
    init, step, params = build({"data": 4}, codec)
    before = train(init(params, 0), step, 0, 2)
    with Checkpointer(tmp_path) as checkpointer:
        checkpointer.save(2, before, wait=True)
        init, step, params = build({"data": 2}, codec)
        state = checkpointer.restore(init.abstract(params), say=print).state
        anew = checkpointer.restore(init.abstract(params), residual="reset").state
    old, new, fresh = (s.opt_state[0].residual for s in (before, state, anew))
    for a, b in zip(jax.tree.leaves(new.residual), jax.tree.leaves(old.residual), strict=True):
        np.testing.assert_allclose(np.asarray(a).mean(0), np.asarray(b).mean(0), atol=1e-6)
    assert np.abs(np.asarray(jax.tree.leaves(old.residual)[0])).max() > 1e-3
    for kept in (new, fresh):
        a = jax.tree.leaves(kept._replace(residual=()))
        b = jax.tree.leaves(old._replace(residual=()))
        jax.tree.map(np.testing.assert_array_equal, a, b)
    assert not any(map(np.any, jax.tree.leaves(fresh.residual)))
    train(state, step, 2, 1)


@pytest.mark.slow
def test_the_workers_own_models_are_averaged_for_a_state_that_knows_its_step(tmp_path):
    local = optax.chain(optax.sgd(0.1), average_params("data", 4, codec=FEEDBACK))
    init, step, params = build({"data": 4}, make_tx=local)
    state = train(init(params, 0), step, 0, 2)
    with Checkpointer(tmp_path) as checkpointer:
        checkpointer.save(2, state, wait=True)
        init, other, params = build({"data": 2}, make_tx=local)
        with pytest.raises(ValueError, match=r"(?s)4 workers, but this run has 2.*init_state.abs"):
            checkpointer.restore(init(params, 0))
        with pytest.warns(UserWarning, match="workers changes from 4 to 2; each resumes from the"):
            restored = checkpointer.restore(init.abstract(params)).state
    for new, old in zip(*map(jax.tree.leaves, (restored.params, state.params)), strict=True):
        np.testing.assert_allclose(new[1], np.mean(old, 0), atol=1e-6)
    train(restored, other, 2, 1)


@pytest.mark.slow
def test_a_damaged_residual_is_seen_before_it_is_moved(saved, monkeypatch):
    from jdml.train.saving import orbax

    folder, _ = saved
    init, _, params = build(MESHES["two"])
    read = orbax.read_arrays

    def damaged(*args):
        arrays = read(*args)
        path = "opt_state/0/residual/in/kernel"
        return {**arrays, path: arrays[path].at[1, 2, 3].add(1e-3)}

    monkeypatch.setattr(orbax, "read_arrays", damaged)
    with (
        pytest.warns(
            UserWarning, match="residual/in/kernel': the data differ from those that were saved"
        ),
        pytest.raises(OSError, match="no checkpoint could be restored"),
    ):
        restore(folder, init.abstract(params))


@pytest.mark.slow
def test_an_unknown_policy_is_refused(saved):
    init, _, params = build(MESHES["two"])
    with pytest.raises(ValueError, match="residual='keep'"):
        restore(saved[0], init.abstract(params), residual="keep")
