"""``sample_dims`` says where a batch has its samples."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import PartitionSpec as P

from jdml.aggregate import mean_gradients
from jdml.sharding import jit_step, make_mesh
from jdml.sharding.batches.samples import resolve_sample_dims, sample_spec
from jdml.train import make_step
from tests.support.sharded import assert_split, assert_step_split

BATCH = {"frames": [np.zeros((5, 8, 3)), np.zeros((5, 8))], "priors": np.zeros(10), "rate": 0.5}


def test_a_prefix_is_spread_over_the_leaves_and_a_scalar_is_shared():
    assert resolve_sample_dims("f", BATCH) == [0, 0, 0, None]
    given = {"frames": 1, "priors": None, "rate": 0}
    assert resolve_sample_dims("f", BATCH, given) == [1, 1, None, None]
    assert resolve_sample_dims("f", BATCH, -1) == [2, 1, 0, None]
    assert (sample_spec(1, "data"), sample_spec(None, "data")) == (P(None, "data"), P())


@pytest.mark.parametrize(
    ("sample_dims", "message"),
    [
        (1, r"f: sample_dims has 1 for the leaf priors of shape \(10,\)"),
        (True, "has True for the leaf frames/0"),
        ({"frames": 1}, "a dict with the leaves frames/0, frames/1, priors, rate"),
    ],
)
def test_a_wrong_entry_is_refused(sample_dims, message):
    with pytest.raises(ValueError, match=message):
        resolve_sample_dims("f", BATCH, sample_dims)


def time_major_loss(params, batch, key=None):
    logits = jnp.cumsum(batch["frames"] @ params, 0)[-1] * batch["scale"] + batch["priors"]
    return optax.softmax_cross_entropy_with_integer_labels(logits, batch["labels"]).mean(), {}


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["workers", "one program", "jit_step"])
def test_a_time_major_batch_with_shared_leaves_gives_the_gradient_of_one_device(kind):
    normal = np.random.default_rng(0).standard_normal
    params = normal((8, 8), np.float32)
    # Eight devices divide every dim, so a cut along another one would raise no error.
    batch = {"frames": normal((8, 16, 8), np.float32), "priors": normal(8, np.float32)}
    batch |= {"labels": np.arange(16) % 8, "scale": np.float32(0.5)}
    dims = {"frames": 1, "labels": 0, "priors": None, "scale": 0}
    mesh, gradient = make_mesh({"data": 2, "fsdp": 4}), jax.grad(time_major_loss, has_aux=True)
    if kind == "jit_step":
        step = jit_step(
            lambda w, batch: w - gradient(w, batch)[0], mesh, P("fsdp"), sample_dims={"batch": dims}
        )
        placed = step.lower(params, batch).compile().input_shardings
        _, frames, _, priors, _ = jax.tree.leaves(placed, is_leaf=lambda x: x is None)
        assert (frames.spec, priors.spec) == (P(None, ("data", "fsdp")), P())
        new = step(params, batch)
        assert_split(new, "fsdp")
    else:
        tx, options = optax.sgd(1.0), {"workers": None, "batch_axes": ("data", "fsdp")}
        if kind == "workers":
            tx = optax.chain(mean_gradients("data"), tx)
            options = {"batch_axes": ("fsdp",), "accumulate": 2}
        init_state, step = make_step(
            time_major_loss, tx, mesh, specs=P("fsdp"), sample_dims=dims, **options
        )
        state, _ = step(init_state(params), batch)
        assert_step_split(step, state, batch)
        new = state.params
    # Sums of a hundred float32 terms of size 1, in another order.
    np.testing.assert_allclose(new, params - jax.jit(gradient)(params, batch)[0], atol=1e-5)


def test_jit_step_refuses_dims_for_an_argument_that_it_lacks():
    step = jit_step(lambda x: x.sum(), make_mesh({"data": 8}), sample_dims={"frames": 1})
    with pytest.raises(ValueError, match=r"names 'frames', but the arguments are \['x'\]"):
        step(np.zeros((8, 8)))
