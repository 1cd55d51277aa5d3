"""Which leaves share a bucket."""

import jax
import numpy as np

from jdml.communicate.buckets import group_into_buckets, map_in_buckets
from jdml.communicate.codecs import int8


def test_a_bucket_fills_up_to_its_limit_and_a_larger_leaf_stays_alone():
    assert group_into_buckets("aaaaa", [4, 6, 1, 20, 2], 10) == [[0, 1], [2], [3], [4]]


def test_kinds_have_separate_buckets_and_empty_leaves_have_none():
    assert group_into_buckets("abab", [1, 1, 1, 0], 10) == [[0, 2], [1]]


def test_a_cpu_cuts_leaves_from_a_bucket_at_offsets_that_are_not_part_of_its_kernels():
    leaves = list(np.arange(600, dtype=np.float32).reshape(6, 4, 25))

    def double(_, vector):
        return (jax.lax.optimization_barrier(2 * vector),)

    compiled = jax.jit(lambda x: map_in_buckets(double, x, int8())[0]).lower(leaves).compile()
    np.testing.assert_array_equal(compiled(leaves), 2 * np.stack(leaves))
    assert compiled.as_text().count(" slice(") == 1  # the first leaf
