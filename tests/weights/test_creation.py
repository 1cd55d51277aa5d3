"""Equal layers are created by one program, with the numbers of the model's own function."""

import logging

import flax.linen
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import jdml
from jdml.sharding import make_mesh
from jdml.weights.initial import InitialWeights


def with_nnx():
    rngs = nnx.Rngs(0)
    return nnx.Sequential(*(nnx.Linear(8, 8, rngs=rngs) for _ in range(5)))


def with_linen():
    module = flax.linen.Sequential([flax.linen.Dense(8) for _ in range(5)])
    return module.init(jax.random.PRNGKey(0), jnp.ones(8))


def with_jit():
    return jax.jit(with_linen)()


def with_two_scales():
    """Its layers differ only in a literal, and two arrays share each draw."""
    drawn = [jax.random.normal(key, (8, 8)) for key in jax.random.split(jax.random.key(0), 8)]
    return [(x * (1.0 + i % 2), x.T) for i, x in enumerate(drawn)]


def list_initializers(caplog):
    """Returns a line with the argument types of each compiled initializer."""
    lines = (record.message for record in caplog.records)
    return [line for line in lines if "Compiling jit(create)" in line]


@pytest.mark.slow
@pytest.mark.parametrize("create", [with_nnx, with_linen, with_jit, with_two_scales])
def test_the_weights_are_those_of_the_function(create, caplog):
    initial = InitialWeights(create, pytest.fail)
    specs = jax.tree.map(lambda _: jax.P("fsdp"), initial.shapes[0])
    with jax.log_compiles(), caplog.at_level(logging.WARNING):
        params, _ = initial.place(make_mesh({"fsdp": 8}), specs)
    assert len(list_initializers(caplog)) == 2  # for kernels and biases, or for the two scales
    for found, wanted in zip(jax.tree.leaves(params), jax.tree.leaves(create()), strict=True):
        assert len(found.addressable_shards[0].data) == 1
        np.testing.assert_allclose(found, wanted, rtol=1e-6)  # a fused scale rounds differently


@pytest.mark.slow
@pytest.mark.parametrize("workers", [None, "data"])
def test_init_compiles_each_kind_of_array_once_and_keeps_the_bits(workers, caplog):
    tx = optax.sgd(0.1, momentum=0.9)
    if workers:
        tx = optax.chain(tx, jdml.aggregate.average_params("data", every=2))

    @jdml.jit(mesh={"data": 2}, workers=workers)
    def step(model, optimizer, x):
        optimizer.update(model, jdml.grad(lambda model: model(x).mean())(model))

    def create():
        model = with_nnx()
        return model, nnx.Optimizer(model, tx, wrt=nnx.Param)

    with jax.log_compiles(), caplog.at_level(logging.WARNING):
        state = nnx.state(step.init(create, np.ones((4, 8), "f")))
    # Kernels, zeros in their shape, zeros in that of the biases, and the rest. Only one draws.
    assert len(list_initializers(caplog)) == 4
    assert sum("key<fry>" in line for line in list_initializers(caplog)) == 1
    leaves = jax.tree.leaves(state)
    assert len({x.addressable_data(0).unsafe_buffer_pointer() for x in leaves}) == len(leaves)
    expected = jax.jit(lambda: nnx.state(with_nnx()))()
    for found, wanted in zip(jax.tree.leaves(state[0]), jax.tree.leaves(expected), strict=True):
        np.testing.assert_array_equal(found, np.broadcast_to(wanted, found.shape))
