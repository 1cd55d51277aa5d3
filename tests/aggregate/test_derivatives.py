"""A gradient through a method's update, as in meta-learning, is the exact exchange's or raises."""

import jax
import jax.numpy as jnp
import optax
import pytest
from jax import P

from jdml import aggregate
from jdml.communicate import error_feedback
from jdml.communicate.codecs import int8
from jdml.communicate.topology import ring
from jdml.sharding import make_mesh
from tests.communicate.collectives.pairs import assert_close_in_int8, normal

UPDATES = normal(4, 64, 64)


def gradient_through(method):
    mesh = make_mesh({"data": 4}, devices=jax.devices()[:4])

    @jax.shard_map(mesh=mesh, in_specs=P("data"), out_specs=P("data"))
    def losses(updates):
        params = jnp.zeros((64, 64))
        moves, _ = method.update(updates[0], method.init(params), params)
        return (moves * moves * (1 + jax.lax.axis_index("data"))).sum()[None]

    return jax.jit(jax.grad(lambda updates: losses(updates).sum()))


AVERAGING = {
    "mean_gradients": lambda codec: aggregate.mean_gradients("data", codec),
    "average_params": lambda codec: aggregate.average_params("data", 1, codec=codec),
    "parameter_server": lambda codec: aggregate.parameter_server(
        optax.sgd(1.0), "data", push=codec, pull=codec
    ),
}


@pytest.mark.quick("mean_gradients")
@pytest.mark.parametrize("name", AVERAGING)
def test_a_quantized_mean_has_the_derivative_of_the_exact_one(name):
    quantized, exact = (gradient_through(AVERAGING[name](codec)) for codec in (int8(), None))
    assert_close_in_int8(quantized(UPDATES), exact(UPDATES))


OTHERS = {
    "error_feedback": lambda: aggregate.mean_gradients("data", error_feedback(int8())),
    "push_sum": lambda: aggregate.push_sum("data", ring(4), codec=int8()),
    "adasum": lambda: aggregate.adasum("data", codec=int8()),
    "sparse_loco": lambda: aggregate.sparse_loco("data", 1),
}


@pytest.mark.quick("error_feedback")
@pytest.mark.parametrize("name", OTHERS)
def test_other_compressed_exchanges_raise(name):
    with pytest.raises(ValueError, match="cannot differentiate through"):
        gradient_through(OTHERS[name]()).trace(UPDATES)
