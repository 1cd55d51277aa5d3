import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jdml.sharding import make_mesh
from jdml.train import make_step
from jdml.train.running.flat_state import FlatStateCall
from jdml.train.running.live_state import LiveState

BATCH = np.ones(8, np.float32)


@pytest.fixture
def live():
    def loss_fn(params, x, key):
        return jnp.mean(params["w"] * x), {}

    mesh = make_mesh({"data": -1})
    init, step = make_step(loss_fn, optax.sgd(1.0), mesh, workers=None, batch_axes=("data",))
    return LiveState(step, init({"w": jnp.zeros(())}))


def test_the_tree_is_built_only_for_a_reader_whose_changes_then_count(live, monkeypatch):
    call = FlatStateCall(live.step.lower(live.arrays, BATCH).compile())
    with monkeypatch.context() as patch:
        patch.delattr("jdml.train.running.flat_state.FlatState.tree")
        for _ in range(3):
            live.advance(call, BATCH, lambda: None, takes_flat=True)
        assert live.is_ready()
        assert not live.is_deleted
    assert (live.arrays.step, live.arrays.params) == (3, {"w": -3})
    live.arrays.params["w"] *= 2
    live.advance(call, BATCH, lambda: None, takes_flat=True)
    live.advance(live.step.on_global_batch, BATCH, lambda: None)
    assert live.arrays.params == {"w": -8}


def test_a_state_with_other_names_is_refused(live):
    call = FlatStateCall(live.step.lower(live.arrays, BATCH).compile())
    renamed = live.arrays._replace(params={"v": live.arrays.params["w"]})
    with pytest.raises(TypeError, match="pytree"):
        call(renamed, BATCH)
    assert not any(x.is_deleted() for x in jax.tree.leaves(renamed))
