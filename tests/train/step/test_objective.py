"""A step trains one device's objective, or says why it cannot."""

import contextlib

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import PartitionSpec as P

from jdml.aggregate import average_params, gossip, mean_gradients
from jdml.communicate.topology import ring
from jdml.partition.pipeline import pipeline
from jdml.train import Checkpointer, dynamic_loss_scale, make_step, with_count
from tests.support.sharded import assert_step_split
from tests.train.step.small_steps import (
    BATCH,
    PARAMS,
    SYNCHRONOUS,
    lowered_step,
    mesh_of,
    shares_loss,
)

SGD = optax.sgd(1.0)
LOCAL = optax.chain(SGD, average_params("data", every=4))


def ordinary(params, batch, key):
    return jnp.mean(jnp.tanh(batch["x"] @ params["w"])), {}


def contrastive(params, batch, key):
    scores = batch["x"] @ params["w"] @ batch["x"].T
    return -jnp.mean(jnp.diag(jax.nn.log_softmax(scores))), {}


def masked(params, batch, key):
    errors = jnp.tanh(batch["x"] @ params["w"]).sum(1)
    return jnp.sum(errors * batch["mask"]) / jnp.maximum(batch["mask"].sum(), 1), {}


def counted(params, batch, key):
    return masked(params, batch, key)[0], with_count({}, batch["mask"].sum())


def normalized(axis_name):
    def loss_fn(params, batch, key):
        x = batch["x"] @ params["w"]
        mean = jax.lax.pmean(x.mean(0), axis_name) if axis_name else x.mean(0)
        return jnp.mean(jnp.tanh(x - mean + 1)), {}

    return loss_fn


def normalized_inside(params, batch, key):
    x = batch["x"]
    for _ in range(4):
        x = x @ params["w"]
        x = jnp.tanh(x - x.mean(0) + 1)
    return x.mean(), {}


def summed(params, batch, key):
    return jnp.sum(jnp.tanh(batch["x"] @ params["w"])) / 16, {"peak": batch["x"].max()}


def assert_is_one_devices(loss_fn, tx=SYNCHRONOUS, mesh=None, reference=None, **options):
    init_state, step = make_step(loss_fn, tx, mesh or mesh_of(data=2), **options)
    state, metrics = step(init_state(PARAMS), BATCH)
    assert_step_split(step, state, BATCH)
    plain = jax.jit(jax.value_and_grad(reference or loss_fn, has_aux=True))
    (loss, expected), gradients = plain(PARAMS, BATCH, None)
    # Float32 rounding of numbers near 1.
    np.testing.assert_allclose(PARAMS["w"] - state.params["w"], gradients["w"], atol=2e-6)
    for name, value in (expected | {"loss": loss}).items():
        np.testing.assert_allclose(metrics[name], value, atol=2e-6)


@pytest.mark.quick("*contrastive")
@pytest.mark.parametrize(
    ("loss_fn", "options"),
    [
        pytest.param(contrastive, {}, id="contrastive"),
        pytest.param(summed, {"mapping": "vmap"}, id="sum"),
        pytest.param(masked, {"accumulate": 8}, id="masked"),
        pytest.param(counted, {"accumulate": 2, "reference": masked}, id="counted"),
        pytest.param(normalized(None), {}, id="BatchNorm"),
        pytest.param(normalized("data"), {"reference": normalized(None)}, id="axis_name"),
    ],
)
@pytest.mark.parametrize("tx", [SYNCHRONOUS, SGD], ids=["method", "plain"])
def test_workers_with_equal_weights_take_one_devices_step(loss_fn, options, tx):
    assert_is_one_devices(loss_fn, tx, **options)


@pytest.mark.slow
@pytest.mark.parametrize(
    "tx",
    [
        SGD,
        optax.apply_if_finite(SGD, 1),
        optax.chain(mean_gradients("data"), SGD),
        optax.chain(mean_gradients(("pod", "data")), SGD),
    ],
    ids=["plain", "conditional", "one axis", "both axes"],
)
def test_workers_on_two_axes_train_one_model(tx):
    assert_is_one_devices(contrastive, tx, mesh_of(pod=2, data=2), workers=("pod", "data"))


def test_agreeing_on_a_loss_scale_is_no_exchange():
    init_state, step = make_step(ordinary, dynamic_loss_scale(SGD, "data"), mesh_of(data=2))
    init_state.abstract(PARAMS)
    assert not step.per_worker.params["w"]


@pytest.mark.slow
def test_separate_models_are_asked_for_and_resume_as_their_mean(tmp_path):
    init_state, step = make_step(ordinary, optax.adam(0.1), mesh_of(data=2), separate_models=True)
    state, _ = step(init_state(PARAMS), BATCH)
    separate = np.asarray(state.params["w"])
    assert np.any(separate[0] != separate[1])
    with Checkpointer(tmp_path) as saver:
        saver.track(step, PARAMS)
        saver.save(1, state, wait=True)
    init_state, step = make_step(ordinary, optax.adam(0.1), mesh_of(data=2))
    abstract = init_state.abstract(PARAMS)
    with Checkpointer(tmp_path) as saver:
        saver.track(step, PARAMS)
        with pytest.warns(UserWarning, match="resumes from the mean state of its 2 workers"):
            state = saver.restore(abstract).state
    np.testing.assert_allclose(state.params["w"], separate.mean(0), atol=1e-6)  # one rounding


@pytest.mark.slow
def test_workers_keep_their_own_losses_if_that_is_right_or_asked_for():
    assert not shares_loss(ordinary)
    assert not shares_loss(counted)
    assert not shares_loss(contrastive, loss_per_part=True)
    assert not shares_loss(contrastive, SGD, loss_per_part=True)
    assert not shares_loss(normalized(None), LOCAL)
    assert not shares_loss(masked, optax.chain(SGD, gossip("data", ring)))


@pytest.mark.slow
def test_a_loss_that_cannot_be_shared_is_refused_with_its_line():
    line = contrastive.__code__.co_firstlineno + 1
    with pytest.raises(ValueError, match=f"pairs of samples at {__file__}:{line}, but 2 workers"):
        lowered_step(contrastive, local_steps=True)

    def names_axis(params, batch, key):
        return masked(params, batch, key)[0] + normalized("data")(params, batch, key)[0], {}

    with pytest.raises(ValueError, match=r"divides by a count.*with_count.*loss_per_part=True"):
        lowered_step(names_axis)


@pytest.mark.slow
def test_a_loss_for_one_row_per_worker_is_not_shared():
    def of_only_row(params, x, key):
        return jnp.sum(x.reshape(4) @ params["w"]), {}

    assert not shares_loss(of_only_row, batch=BATCH["x"][:2])
    assert not shares_loss(of_only_row, SGD, batch=BATCH["x"][:2])
    assert not shares_loss(lambda w, x, key: of_only_row(w, x[0], key), batch=BATCH["x"][:2])


@pytest.mark.slow
@pytest.mark.parametrize("tx", [SYNCHRONOUS, SGD], ids=["method", "plain"])
def test_a_loss_for_the_size_of_a_micro_batch_is_averaged(tx):
    def loss_fn(params, batch, key):
        return ordinary(params, {"x": batch["x"].reshape(4, 4)}, key)

    assert_is_one_devices(loss_fn, tx, reference=ordinary, accumulate=2)


@pytest.mark.slow
def test_local_steps_refuse_a_flat_graph():
    def loss_fn(params, graph, key):
        return jnp.mean((graph["nodes"] @ params["w"])[graph["edges"]]), {}

    graph = {"nodes": BATCH["x"], "edges": np.arange(32) % 16}
    with pytest.raises(ValueError, match=r"indexes the samples.*loss_per_part=True"):
        lowered_step(loss_fn, LOCAL, batch=graph)


@pytest.mark.quick("local")
@pytest.mark.parametrize("tx", [SYNCHRONOUS, SGD, LOCAL], ids=["method", "plain", "local"])
def test_micro_batches_that_would_change_the_loss_are_refused(tx):
    with pytest.raises(ValueError, match=r"accumulate=2 would change.*objective.py:\d+.*Leave"):
        lowered_step(normalized_inside, tx, accumulate=2)
    lowered_step(normalized_inside, tx, accumulate=2, loss_per_part=True)


@pytest.mark.slow
def test_micro_batches_are_not_averaged_around_a_callback():
    @jax.custom_jvp
    def center(x):
        return jax.pure_callback(lambda x: x - x.mean(0), jax.typeof(x), x)

    center.defjvp(lambda primals, tangents: (center(*primals), tangents[0]))

    def loss_fn(params, batch, key):
        x = batch["x"]
        for _ in range(3):
            x = jnp.tanh(center(x @ params["w"]))
        return x.mean(), {}

    with pytest.raises(ValueError, match=r"accumulate=2 would change.*pure_callback"):
        lowered_step(loss_fn, SGD, mesh=mesh_of(data=1), accumulate=2)


@pytest.mark.parametrize("mixes", [False, True])
def test_the_micro_batches_of_a_pipeline(mixes):
    def block(w, x, batch, key):
        return jnp.tanh((x - x.mean(0) if mixes else x) @ w)

    mesh = mesh_of(data=1, stage=2)
    ends = (lambda _, batch, key: batch["x"]), (lambda _, x, batch, key: (x.mean(), {}))
    pipe = pipeline(ends[0], block, ends[1], mesh, num_layers=2, micro_batches=16)
    params = pipe.arrange({"layers": np.stack([PARAMS["w"]] * 2)})
    refusal = pytest.raises(ValueError, match=r"16 micro-batches.*instead of the pipeline")
    with refusal if mixes else contextlib.nullcontext():
        lowered_step(pipe, mesh=mesh, params=params, specs=pipe.specs({"layers": P()}))
