"""A sketch tells other values from rounded ones, in every layout."""

import json

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

from jdml.sharding import make_mesh
from jdml.sharding.multihost.sketches import Sketch, sketch_arrays


def differ(first, second):
    sketches = json.loads(json.dumps(sketch_arrays({"first": first, "second": second})))
    return Sketch(*sketches["first"]).differs_from(Sketch(*sketches["second"]))


def drawn(shape, seed=0):
    return np.asarray(np.random.default_rng(seed).normal(size=shape), np.float32)


@pytest.mark.parametrize("shape", [(), (3,), (5000,), (16, 16), (2, 3, 4, 5)])
def test_rounding_is_told_from_other_values(shape):
    for seed in range(20):
        x = drawn(shape, seed)
        assert not differ(x, x * np.float32(1 + 1e-6))
        assert not differ(x, x.astype(jnp.bfloat16))
        assert differ(x, drawn(shape, seed + 1))
        assert differ(x, x * np.float32(1.01))


def test_a_transposed_matrix_and_one_changed_row_differ():
    x = drawn((400, 400))
    assert differ(x, x.T)
    assert differ(x, np.concatenate([x[:-1], -x[-1:]]))


def test_the_layout_does_not_matter():
    x = drawn((4, 200, 200))
    mesh = make_mesh({"data": 2, "fsdp": 2, "model": 2})
    assert not differ(x, jax.device_put(x, NamedSharding(mesh, P("fsdp", None, "model"))))
    assert not differ(x, np.pad(x.reshape(2, 2, 200, 200), [(0, 0), (0, 1), (0, 0), (0, 0)]))
    assert differ(x, drawn((2, 2, 200, 200), seed=1))


@pytest.mark.parametrize("masked", [-np.inf, np.nan, np.finfo(np.float64).min])
def test_a_mask_hides_no_difference(masked):
    assert not differ(np.array([1, masked]), np.array([1, masked]))
    assert differ(np.array([1, masked]), np.array([2, masked]))
