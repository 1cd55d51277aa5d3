"""Which leaves share a bucket."""

from jdml.communicate.buckets import group_into_buckets


def test_a_bucket_fills_up_to_its_limit_and_a_larger_leaf_stays_alone():
    assert group_into_buckets("aaaaa", [4, 6, 1, 20, 2], 10) == [[0, 1], [2], [3], [4]]


def test_kinds_have_separate_buckets_and_empty_leaves_have_none():
    assert group_into_buckets("abab", [1, 1, 1, 0], 10) == [[0, 2], [1]]
