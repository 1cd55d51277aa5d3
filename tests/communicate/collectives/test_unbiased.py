"""By default, unbiased codecs average the workers' payloads without encoding the mean again."""

import jax
import numpy as np
import pytest
from jax.sharding import PartitionSpec as P

from jdml.communicate import Link, all_reduce_mean, collective_cost, error_feedback
from jdml.communicate.codecs import int8, qsgd, random_k, terngrad
from jdml.communicate.compression import default_topology
from jdml.sharding import make_mesh

K = 8


@pytest.mark.slow
def test_the_mean_has_a_kth_of_one_workers_variance():
    """Another encoding of the mean would increase the variance by a factor of about K + 1."""
    mesh = make_mesh({"data": K})
    x = np.random.default_rng(0).normal(1, 0.5, (K, 512)).astype(np.float32)
    mean = jax.jit(
        jax.shard_map(
            lambda x, key: all_reduce_mean(x[0], "data", qsgd(7), key=key),
            mesh=mesh,
            in_specs=(P("data"), P()),
            out_specs=P(),
        )
    )
    found = [np.sum((mean(x, jax.random.key(i)) - x.mean(0)) ** 2) for i in range(20)]
    norms = np.linalg.norm(x.astype(np.float64), axis=1, keepdims=True)
    rest = np.abs(x) * 7 / norms % 1
    of_one = np.mean(np.sum((norms / 7) ** 2 * rest * (1 - rest), axis=1))
    assert np.mean(found) == pytest.approx(of_one / K, rel=0.1)


def test_costs_follow():
    link = Link(0.0, 1.0)
    for codec in (qsgd(7), terngrad(), random_k(0.1, unbiased=True)):
        assert default_topology(codec) == "all_gather"
        assert collective_cost(None, K, 4096, codec, link) == collective_cost(
            "all_gather", K, 4096, codec, link
        )
    for codec in (None, int8(), random_k(0.1), error_feedback(qsgd(127))):
        assert default_topology(codec) == "two_phase"
