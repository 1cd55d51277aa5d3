"""Cumulative operations along a dim that ``seq`` shards, against those on one device."""

import jax
import numpy as np
import pytest
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

from jdml.compiler.drivers.activations import call_with_workarounds
from jdml.compiler.gradient_passes.xla_workarounds.cumulative import CUMULATIVE_OPERATIONS
from jdml.sharding import collectives, make_mesh


@pytest.mark.slow
@pytest.mark.quick("cumsum-int32-24")
@pytest.mark.parametrize(("dtype", "length"), [("int32", 24), ("int32", 5), ("float32", 23)])
@pytest.mark.parametrize("name", CUMULATIVE_OPERATIONS)
def test_devices_exchange_only_their_totals(name, dtype, length):
    mesh = make_mesh({"data": 2, "seq": 4})
    numbers = np.random.default_rng(0).choice([-2, -1, 1, 2], (2, length))
    numbers = numbers.astype("float32" if name == "cumlogsumexp" else dtype)

    def accumulate(array):
        return [getattr(jax.lax, name)(array, 1, reverse) for reverse in (False, True)]

    def constrained(params, array):
        sharding = NamedSharding(mesh, P("data", "seq"))
        return accumulate(jax.lax.with_sharding_constraint(array, sharding))

    def step(array):
        return call_with_workarounds(
            constrained, (), array, specs=[], sample_dims=[0], mesh=mesh, batch_axes=["data"]
        )

    traced = jax.jit(step).trace(numbers)
    assert str(traced.jaxpr).count("shard_map") == 2
    compiled = traced.lower().compile()
    # Only cumlogsumexp rounds.
    np.testing.assert_allclose(compiled(numbers), jax.jit(accumulate)(numbers), atol=1e-5)
    if length % 4 == 0:
        assert {x.kind for x in collectives(compiled, mesh)} == {"all-gather"}
