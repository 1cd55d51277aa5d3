"""The forms of a compressed all-reduce for CPUs and for GPUs, and the cache of their traces."""

import types

import jax
import numpy as np
import pytest

from jdml.communicate import all_reduce_mean, error_feedback
from jdml.communicate.codecs import BlockInt, fp8, int4, int8, one_bit
from jdml.sharding import make_mesh


def mapped_mean(codec, topology, num_workers):
    def mean(tree):
        residual = None if hasattr(codec, "block") else jax.tree.map(lambda x: x / 8, tree)
        result = all_reduce_mean(tree, "data", codec, topology, residual=residual)
        return jax.tree.map(lambda x: x[None], result)

    mesh = make_mesh({"data": num_workers}, devices=jax.devices()[:num_workers])
    return jax.jit(jax.shard_map(mean, mesh=mesh, in_specs=jax.P("data"), out_specs=jax.P("data")))


@pytest.mark.slow
@pytest.mark.parametrize("topology", ["two_phase", "all_gather", "ring"])
@pytest.mark.parametrize("codec", [int8(), error_feedback(int4()), fp8(), one_bit(256)], ids=str)
def test_the_form_for_gpus_has_the_values_of_that_for_cpus(codec, topology, monkeypatch):
    sizes = np.float32([[1], [2.0**-100], [2.0**100]])
    x = np.random.default_rng(0).standard_normal((4, 3, 2048), np.float32) * sizes
    on_cpus = mapped_mean(codec, topology, 4)
    expected, program = on_cpus(x), on_cpus.lower(x).as_text()
    gpu = types.SimpleNamespace(platform="gpu")
    monkeypatch.setattr("jdml.sharding.platforms._find_device", lambda mesh: gpu)
    on_gpus = mapped_mean(codec, topology, 4)
    assert len(on_gpus.lower(x).as_text()) < len(program)
    # CPUs may fuse a product with a sum in one form only.
    for found, right in zip(*map(jax.tree.leaves, (on_gpus(x), expected)), strict=True):
        np.testing.assert_allclose(found / sizes, right / sizes, atol=1e-5)


def test_buckets_of_equal_length_are_traced_once(monkeypatch):
    calls, measure = [], BlockInt.measure
    monkeypatch.setattr(BlockInt, "measure", lambda *args: calls.append(0) or measure(*args))
    leaves = [jax.ShapeDtypeStruct((2, 640 * 2048), np.float32)] * 3
    for _ in range(2):
        mapped_mean(int8(block=640), "all_gather", 2).trace(leaves)
    assert len(calls) == 1
