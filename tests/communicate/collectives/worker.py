"""One of four processes that compares every topology and collective over Gloo with NumPy.

``test_processes.py`` runs it with ``jdml launch``.
"""

import jax
import numpy as np
from jax.sharding import PartitionSpec as P

from jdml.communicate import all_gather, all_reduce_mean, error_feedback, reduce_scatter_mean
from jdml.communicate.codecs import int8
from jdml.communicate.collectives import all_to_all
from jdml.communicate.collectives.all_reduce import TOPOLOGIES
from jdml.sharding import collectives, initialize, make_mesh

K, SIZE = 4, 4 << 15  # a size for which a broadcast uses the chain, in pieces of 32 KiB
AXES = ("slow", "fast")


def main() -> None:
    initialize()
    mesh = make_mesh({"slow": 2, "fast": 2})
    me = jax.process_index()
    x = np.random.default_rng(0).standard_normal((K, SIZE), np.float32)
    local = jax.make_array_from_process_local_data(jax.NamedSharding(mesh, P(AXES)), x[me : me + 1])

    def run(f, *args):
        body = lambda *a: jax.tree.map(lambda y: y[None], f(*(y[0] for y in a)))  # noqa: E731
        mapped = jax.shard_map(body, mesh=mesh, in_specs=P(AXES), out_specs=P(AXES))
        out = jax.block_until_ready(jax.jit(mapped)(*args))
        return jax.tree.map(lambda y: np.asarray(y.addressable_shards[0].data)[0], out)

    for topology in TOPOLOGIES:
        exact = run(lambda v: all_reduce_mean(v, AXES, None, topology), local)  # noqa: B023
        np.testing.assert_allclose(exact, x.mean(0), atol=1e-6, err_msg=topology)
        codec = error_feedback(int8())
        mean, owed = run(
            lambda v, e: all_reduce_mean(v, AXES, codec, topology, residual=e),  # noqa: B023
            local,
            jax.numpy.zeros_like(local),
        )
        # A few roundings to 1/254 of the largest element of partial sums.
        np.testing.assert_allclose(mean, x.mean(0), atol=0.1, err_msg=topology)
        both = run(lambda m, e: all_reduce_mean((m, e), AXES), *_placed(mesh, mean, owed))
        # so the results are equal on all workers
        np.testing.assert_array_equal(both[0], mean, err_msg=topology)
        np.testing.assert_allclose(both[0] + both[1], x.mean(0), atol=1e-5, err_msg=topology)

    parts = x.reshape(K, K, -1)
    for f, expected, tolerance in [
        (lambda v: reduce_scatter_mean(v, AXES), parts[:, me].mean(0), 1e-6),
        (lambda v: all_gather(v, AXES), x.reshape(-1), 0),
        (lambda v: all_to_all(v, AXES), parts[:, me].reshape(-1), 0),
        (lambda v: reduce_scatter_mean(v, AXES, int8()), parts[:, me].mean(0), 0.02),
        (lambda v: all_gather(v, AXES, int8()), x.reshape(-1), 0.02),
        (lambda v: all_to_all(v, AXES, int8()), parts[:, me].reshape(-1), 0.02),
    ]:
        np.testing.assert_allclose(run(f, local), expected, rtol=0, atol=tolerance)

    def of_the_pair(v):
        return all_gather(v, "fast")

    np.testing.assert_array_equal(run(of_the_pair, local), x.reshape(2, -1)[me // 2])
    mapped = jax.shard_map(of_the_pair, mesh=mesh, in_specs=P(AXES), out_specs=P(AXES))
    (swap,) = collectives(jax.jit(mapped).lower(local).compile(), mesh)
    assert (swap.kind, swap.sent_bytes) == ("all-reduce", 4 * SIZE)


def _placed(mesh, *arrays):
    sharding = jax.NamedSharding(mesh, P(AXES))
    return [jax.make_array_from_process_local_data(sharding, a[None]) for a in arrays]


if __name__ == "__main__":
    main()
