"""Sums over the parameters and the workers."""

import jax
import numpy as np

from jdml.aggregate.sums import sum_terms
from jdml.sharding import collectives, make_mesh
from jdml.tracing.walk import walk_equations


def test_the_sums_of_large_and_small_leaves_take_one_collective():
    num_workers = 2
    random = np.random.default_rng(0)
    shared = {"large": random.random((512, 128), np.float32), "small": np.float32(3)}
    own = jax.tree.map(lambda x: random.random((num_workers, *x.shape), np.float32), shared)

    def on_worker(own, shared):
        own = jax.tree.map(lambda x: x[0], own)
        return jax.lax.psum(sum_terms(lambda x, y: (x * y, y), 2, own, shared), "data")

    mesh = make_mesh({"data": num_workers}, devices=jax.devices()[:num_workers])
    mapped = jax.shard_map(
        on_worker, mesh=mesh, in_specs=(jax.P("data"), jax.P()), out_specs=jax.P()
    )
    compiled = jax.jit(mapped).lower(own, shared).compile()
    products = sum(np.sum(own[name] * y, dtype=float) for name, y in shared.items())
    total = num_workers * sum(np.sum(y, dtype=float) for y in shared.values())
    np.testing.assert_allclose(compiled(own, shared), [products, total], rtol=1e-6)  # f32 rounding
    assert [x.kind for x in collectives(compiled, mesh)] == ["all-reduce"]


def test_small_leaves_of_one_type_share_their_sums():
    random = np.random.default_rng(0)
    shapes = [(), (0, 3), (5,), (7, 9), (64, 64)] * 4
    leaves = [random.random(shape, np.float32) for shape in shapes]
    leaves += [random.random(6).astype(np.float16), random.random((65, 64), np.float32)]
    traced = jax.jit(lambda x: sum_terms(lambda x: (x,), 1, x)).trace(leaves)
    total = sum(np.sum(leaf, dtype=float) for leaf in leaves)
    np.testing.assert_allclose(traced.lower().compile()(leaves), [total], rtol=1e-6)  # f32 rounding
    # The small f32 leaves, the f16 leaf and the large leaf.
    assert sum(x.primitive.name == "reduce_sum" for x in walk_equations(traced.jaxpr)) == 3
