"""Equal layers are created by one program, with the numbers of the model's own function."""

import logging

import flax.linen
import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

from jdml.sharding import make_mesh
from jdml.weights.initial import InitialWeights


def with_nnx():
    rngs = nnx.Rngs(0)
    return nnx.Sequential(*(nnx.Linear(8, 8, rngs=rngs) for _ in range(5)))


def with_linen():
    module = flax.linen.Sequential([flax.linen.Dense(8) for _ in range(5)])
    return module.init(jax.random.PRNGKey(0), jnp.ones(8))


def with_two_scales():
    """Its layers differ only in a literal, and two arrays share each draw."""
    drawn = [jax.random.normal(key, (8, 8)) for key in jax.random.split(jax.random.key(0), 8)]
    return [(x * (1.0 + i % 2), x.T) for i, x in enumerate(drawn)]


@pytest.mark.slow
@pytest.mark.parametrize("create", [with_nnx, with_linen, with_two_scales])
def test_the_weights_are_those_of_the_function(create, caplog):
    initial = InitialWeights(create, pytest.fail)
    specs = jax.tree.map(lambda _: jax.P("fsdp"), initial.shapes[0])
    with jax.log_compiles(), caplog.at_level(logging.WARNING):
        params, _ = initial.place(make_mesh({"fsdp": 8}), specs)
    compiled = sum("XLA compilation of jit(create)" in x.message for x in caplog.records)
    assert compiled == (2 if create is with_two_scales else 1)
    for found, wanted in zip(jax.tree.leaves(params), jax.tree.leaves(create()), strict=True):
        assert len(found.addressable_shards[0].data) == 1
        np.testing.assert_allclose(found, wanted, rtol=1e-6)  # a fused scale rounds differently
