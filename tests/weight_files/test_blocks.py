"""The blocks in which a tensor is fetched from a bucket."""

import itertools
import types

import jax
import numpy as np
import pytest
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

from jdml.sharding import make_mesh
from jdml.weight_files import blocks
from jdml.weight_files.read_shards import read_parameter
from jdml.weight_files.tensor_layout import Stored


@pytest.mark.parametrize("limit", [1, 5, 50, 1000])
def test_blocks_are_contiguous_and_small_and_hold_each_needed_element_once(limit, monkeypatch):
    monkeypatch.setattr(blocks, "ELEMENTS", limit)
    numbers, draws = np.arange(6 * 4 * 8).reshape(6, 4, 8), np.random.default_rng(0)
    for count in [1, 2, 3] * 10:
        indexes = [
            tuple(slice(*sorted(draws.choice(n + 1, 2, replace=False))) for n in numbers.shape)
            for _ in range(count)
        ]
        found = [numbers[x].ravel() for x in blocks.covering_blocks(numbers.shape, indexes)]
        assert all(len(x) == x[-1] - x[0] + 1 <= limit for x in found)
        fetched = np.concatenate(found)
        assert len(set(fetched)) == len(fetched)
        assert all(np.isin(numbers[x], fetched).all() for x in indexes)
        # A host does not fetch the rows of other hosts.
        assert set(fetched // 32) == {n for x in indexes for n in range(x[0].start, x[0].stop)}


@pytest.mark.parametrize("limit", [3, 40, 1000])
@pytest.mark.parametrize(
    "stored",
    [
        Stored("{layer}", ((3, 2), 8), (2, 0, 1), layers=(0, 1)),
        Stored("{layer}", ((3, 2), 8), (2, 0, 1), rows=(4, 12), layers=(0, 1)),
        Stored("{layer}", (8, (3, 3, 2)), part=(1, 2), layers=(0, 1)),
    ],
)
def test_padded_shards_of_stacked_and_fused_tensors_come_from_blocks(stored, limit, monkeypatch):
    monkeypatch.setattr(blocks, "ELEMENTS", limit)
    tensors = np.random.default_rng(0).normal(size=(2, *stored.shape)).astype("f4")
    bucket = types.SimpleNamespace(
        is_in_bucket=True, read=lambda name, split, index: tensors[int(name)].reshape(split)[index]
    )
    expected = np.pad([stored.view(x) for x in tensors], [(0, 0), (0, 0), (0, 5), (0, 0)])
    mesh = make_mesh({"a": 2, "b": 4})
    for axes in itertools.permutations(("a", "b", None)):
        spec = P(None, *axes[:2]) if axes[0] != "a" else P("a", *axes[1:])
        like = jax.ShapeDtypeStruct(expected.shape, "f4", sharding=NamedSharding(mesh, spec))
        np.testing.assert_array_equal(read_parameter(bucket, stored, like), expected)
