"""Sums over the parameters and the workers."""

import jax
import numpy as np
import pytest

from jdml.aggregate.sums import sum_over_workers, sum_terms
from jdml.sharding import collectives, make_mesh


@pytest.mark.quick("2-all-gather")
@pytest.mark.parametrize(("num_workers", "kind"), [(2, "all-gather"), (4, "all-reduce")])
def test_the_sums_of_large_and_small_leaves_take_one_collective(num_workers, kind):
    random = np.random.default_rng(0)
    shared = {"large": random.random((512, 128), np.float32), "small": np.float32(3)}
    own = jax.tree.map(lambda x: random.random((num_workers, *x.shape), np.float32), shared)

    def on_worker(own, shared):
        own = jax.tree.map(lambda x: x[0], own)
        return sum_over_workers(sum_terms(lambda x, y: (x * y, y), 2, own, shared), "data")

    mesh = make_mesh({"data": num_workers}, devices=jax.devices()[:num_workers])
    mapped = jax.shard_map(
        on_worker, mesh=mesh, in_specs=(jax.P("data"), jax.P()), out_specs=jax.P()
    )
    compiled = jax.jit(mapped).lower(own, shared).compile()
    products = sum(np.sum(own[name] * y, dtype=float) for name, y in shared.items())
    total = num_workers * sum(np.sum(y, dtype=float) for y in shared.values())
    np.testing.assert_allclose(compiled(own, shared), [products, total], rtol=1e-6)  # f32 rounding
    assert [x.kind for x in collectives(compiled, mesh)] == [kind]
