"""A function passes only if it cannot tell one tree from another with the same leaves."""

import contextlib
from collections.abc import Mapping

import jax
import numpy as np
import optax
import pytest

from jdml.tracing.pytree_key_usage import ignores_pytree_keys

TREE = {"a": np.ones(2, np.float32), "b": np.ones(2, np.float32), "c": np.ones((2, 2), np.float32)}


def test_adamw_is_traced_for_one_leaf_of_each_shape():
    tx, shapes = optax.adamw(1e-3), []

    def update(tree):
        shapes.extend(x.shape for x in jax.tree.leaves(tree))
        return tx.update(tree, tx.init(tree), tree)

    assert ignores_pytree_keys(update, TREE)
    assert shapes == [(2,), (2, 2)]


def hiding_its_errors(tree):
    with contextlib.suppress(Exception):
        tree.keys()


@pytest.mark.parametrize(
    "function",
    [
        jax.tree.leaves_with_path,
        lambda tree: tree["a"],
        lambda tree: isinstance(tree, Mapping),
        lambda tree: jax.tree.leaves(tree, is_leaf=lambda x: isinstance(x, dict)),
        lambda tree: jax.tree.map(lambda x, y: x, tree, TREE),
        hiding_its_errors,
    ],
)
def test_each_way_to_read_the_structure_is_noticed(function):
    function(TREE)
    assert not ignores_pytree_keys(function, TREE)
