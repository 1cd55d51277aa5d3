"""``make_step(workers=None)``: one program on the whole batch, compared with one device."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import PartitionSpec as P

from jdml.aggregate import mean_gradients
from jdml.sharding import make_mesh
from jdml.train import make_step
from tests.support.sharded import assert_step_split

RANDOM = np.random.default_rng(0)
PARAMS = {"w": RANDOM.normal(size=(8, 8)).astype(np.float32)}
GRAPH = {
    "nodes": RANDOM.normal(size=(16, 8)).astype(np.float32),
    "edges": RANDOM.integers(16, size=(21, 2)),
    "temperature": np.float32(2),
}


def loss_fn(params, batch, key):
    """Passes messages along edges, and contrasts each node with all others."""
    senders, receivers = batch["edges"].T
    x = batch["nodes"] @ params["w"]
    x = x + jax.ops.segment_sum(x[senders], receivers, len(x))
    scores = jax.nn.log_softmax(x @ batch["nodes"].T / batch["temperature"])
    return -jnp.mean(jnp.diag(scores)), {}


@pytest.mark.slow
def test_a_loss_that_mixes_samples_gives_the_result_of_one_device():
    mesh = make_mesh({"fsdp": 4, "model": 2})
    specs = {"w": P("fsdp", "model")}
    init, step = make_step(loss_fn, optax.sgd(0.1), mesh, None, specs, batch_axes=("fsdp",))
    state, metrics = step(init(PARAMS), GRAPH)
    assert_step_split(step, state, GRAPH)
    (loss, _), gradients = jax.jit(jax.value_and_grad(loss_fn, has_aux=True))(PARAMS, GRAPH, None)
    np.testing.assert_allclose(metrics["loss"], loss, rtol=1e-5)
    np.testing.assert_allclose(state.params["w"], PARAMS["w"] - 0.1 * gradients["w"], atol=1e-5)
    assert step.workers == ()
    assert not any(jax.tree.leaves(step.per_worker))


def test_a_batch_for_half_of_the_devices_gets_a_warning():
    mesh = make_mesh({"data": 8})
    init, step = make_step(loss_fn, optax.sgd(0.1), mesh, None, batch_axes=("data",))
    with pytest.warns(UserWarning, match="idle or repeat each other's work"):
        step.lower(init.abstract(PARAMS), jax.tree.map(lambda x: x[:3] if x.ndim else x, GRAPH))


def test_what_needs_workers_is_refused():
    mesh = make_mesh({"data": 8})
    with pytest.raises(ValueError, match="local_steps needs workers"):
        make_step(loss_fn, optax.sgd(0.1), mesh, None, local_steps=True)
    init, step = make_step(loss_fn, optax.chain(mean_gradients("data"), optax.sgd(0.1)), mesh, None)
    with pytest.raises(ValueError, match="the chain exchanges between workers"):
        step.lower(init.abstract(PARAMS), GRAPH)
