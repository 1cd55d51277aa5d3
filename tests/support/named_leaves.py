"""Names the entries of a mask, whose leaves may be None or tuples."""

from jdml.sharding.paths import leaves_with_paths


def named(tree):
    return dict(leaves_with_paths(tree, is_leaf=lambda x: x is None or isinstance(x, tuple)))
