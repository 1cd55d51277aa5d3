"""Frozen parameters have no gradients or optimizer state, and are not exchanged or saved."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jdml.aggregate import mean_gradients
from jdml.communicate import error_feedback
from jdml.communicate.codecs import bf16, int8
from jdml.sharding import collectives, make_mesh
from jdml.train import Checkpointer, all_but, fit, make_step
from tests.support.marks import expects_idle_axis, slow

BASE = np.random.default_rng(0).normal(size=(256, 256)).astype("f4") / 16
A, B = jax.device_put((np.full((256, 4), 1 / 9, np.float32), np.ones((4, 2), np.float32)))
PARAMS = {"base": {"kernel": BASE}, "a": A, "b": B}
BATCH = {"x": np.random.default_rng(1).normal(size=(16, 256)).astype("f4")}


def loss_fn(params, batch, key):
    hidden = jnp.tanh(batch["x"] @ params["base"]["kernel"]) @ params["a"] @ params["b"]
    return jnp.mean((hidden - 1) ** 2), {}


def chain():
    return optax.chain(mean_gradients("data", error_feedback(int8())), optax.adam(1e-2))


@pytest.mark.slow
@pytest.mark.parametrize("mapping", ["vmap", pytest.param("shard_map", marks=pytest.mark.slow)])
def test_the_compiled_step_sends_and_keeps_what_is_trained(mapping):
    mesh = make_mesh({"data": 8})
    init, step = make_step(loss_fn, chain(), mesh, frozen="^base/", mapping=mapping)
    state = init(PARAMS, 0)
    assert state.params["base"] == {"kernel": None}
    compiled = step.lower(state, BATCH).compile()
    trained = 4 * (256 * 4 + 4 * 2)
    assert sum(c.sent_bytes for c in collectives(compiled, mesh)) < 1.1 * trained
    # Two moments, and the residuals of each worker.
    assert sum(x.nbytes for x in jax.tree.leaves(state.opt_state)) < (2 + 8) * 1.1 * trained
    # Only trained parameters are donated and returned; the frozen array is only read.
    assert compiled.memory_analysis().output_size_in_bytes < 4.4 * trained

    new, metrics = step(state, BATCH)
    assert float(metrics["loss"]) == pytest.approx(float(loss_fn(PARAMS, BATCH, None)[0]), rel=1e-5)
    whole = step.with_frozen(new.params)
    np.testing.assert_array_equal(whole["base"]["kernel"], BASE)
    assert np.abs(whole["a"] - PARAMS["a"]).max() > 1e-3


FREEZE = optax.freeze({"base": True, "a": False, "b": False})
PARTITION = optax.partition(
    {"t": optax.adam(1e-2), "f": optax.set_to_zero()}, {"base": "f", "a": "t", "b": "t"}
)
INT8 = mean_gradients("data", error_feedback(int8()))


def sent_and_state(tx, shape, **options):
    mesh = make_mesh(shape)
    init, step = make_step(loss_fn, tx, mesh, **options)
    state = init(PARAMS, 0)
    compiled = step.lower(state, BATCH).compile()
    sent = sum(c.sent_bytes for c in collectives(compiled, mesh))
    return sent, compiled(state, BATCH, *step.extra_args)[0]


@expects_idle_axis
@pytest.mark.slow
@pytest.mark.parametrize(
    ("exchange", "rest", "shape"),
    [
        (mean_gradients("data", error_feedback(bf16())), PARTITION, {"data": 8}),
        slow(INT8, PARTITION, {"data": 8}),
        slow(INT8, optax.chain(FREEZE, optax.adam(1e-2)), {"data": 4, "model": 2}),
    ],
)
def test_gradients_that_the_chain_ignores_are_not_sent(exchange, rest, shape):
    sent, state = sent_and_state(optax.chain(exchange, rest), shape)
    plain = optax.chain(exchange, optax.adam(1e-2))
    wanted_sent, wanted = sent_and_state(plain, shape, frozen="^base/")
    assert sent == wanted_sent
    np.testing.assert_array_equal(state.params["base"]["kernel"], BASE)
    np.testing.assert_allclose(state.params["a"], wanted.params["a"], atol=1e-6)
    # Checkpoints of the first release have this residual.
    assert state.opt_state[0].residual["base"]["kernel"].shape == (shape["data"], *BASE.shape)


@pytest.mark.slow
def test_gradients_that_count_in_a_norm_are_sent():
    clipped = optax.chain(INT8, optax.clip_by_global_norm(1.0), PARTITION)
    assert sent_and_state(clipped, {"data": 8})[0] == sent_and_state(chain(), {"data": 8})[0]


@pytest.mark.slow
def test_equals_a_step_whose_updates_are_masked():
    """With one worker and no codec, it equals a chain that sets the frozen updates to zero."""
    mesh = make_mesh({"data": 1}, devices=jax.devices()[:1])
    states = []
    for tx, options in ((optax.adam(1e-2), {"frozen": all_but("^[ab]$")}), (PARTITION, {})):
        init, step = make_step(loss_fn, tx, mesh, **options)
        state = init(PARAMS, 0)
        for _ in range(3):
            state, _ = step(state, BATCH)
        states.append(state)
    for name in "ab":
        np.testing.assert_allclose(*(s.params[name] for s in states), atol=1e-6)


@pytest.mark.slow
def test_a_run_resumes_without_frozen_parameters_in_its_checkpoint(tmp_path):
    class Data:
        def __next__(self):
            return BATCH

        def state(self):
            return {}

    mesh = make_mesh({"data": 2}, devices=jax.devices()[:2])
    init, step = make_step(loss_fn, chain(), mesh, frozen="^base/")
    with Checkpointer(tmp_path / "run") as checkpointer:
        state = fit(step, init(PARAMS, 0), Data(), 2, mesh=mesh, checkpointer=checkpointer).state
        restored = checkpointer.restore(init.abstract(PARAMS)).state
    size = sum(x.stat().st_size for x in (tmp_path / "run").rglob("*") if x.is_file())
    assert size < BASE.nbytes / 2
    for got, wanted in zip(*map(jax.tree.leaves, (restored.params, state.params)), strict=True):
        np.testing.assert_array_equal(got, wanted)
    again, _ = step(restored, BATCH)
    assert int(again.step) == 3


def test_refusals():
    mesh = make_mesh({"data": 1}, devices=jax.devices()[:1])
    for frozen, message in (
        ("bse", "no parameter is frozen; the nearest names are 'base'"),
        (".", "every parameter is frozen; the paths are a, b, base/kernel"),
    ):
        init, step = make_step(loss_fn, optax.sgd(0.1), mesh, frozen=frozen)
        with pytest.raises(ValueError, match=message):
            init(PARAMS)
    init, step = make_step(loss_fn, optax.sgd(0.1), mesh, frozen="^base/")
    state = init.abstract(jax.eval_shape(lambda: jax.tree.map(jnp.asarray, PARAMS)))
    assert step.lower(state, BATCH).in_avals[0][2][0].shape == PARAMS["base"]["kernel"].shape
    with pytest.raises(ValueError, match="frozen parameters are missing"):
        step(state, BATCH)


@pytest.mark.slow
def test_another_optimiser_begins_anew_beside_frozen_parameters(tmp_path):
    mesh = make_mesh({"data": 1}, devices=jax.devices()[:1])
    steps = [
        make_step(loss_fn, optax.chain(mean_gradients("data"), tx), mesh, frozen="^base/")
        for tx in (optax.sgd(0.1), optax.adam(0.1))
    ]
    state, _ = steps[0].step(steps[0].init(PARAMS, 0), BATCH)
    with Checkpointer(tmp_path / "run") as checkpointer:
        checkpointer.save(1, state, wait=True)
        with pytest.warns(UserWarning, match="ScaleByAdamState starts from its initial state"):
            restored = checkpointer.restore(steps[1].init.abstract(PARAMS)).state
    np.testing.assert_array_equal(restored.params["a"], state.params["a"])
    assert int(steps[1].step(restored, BATCH)[0].step) == 2
