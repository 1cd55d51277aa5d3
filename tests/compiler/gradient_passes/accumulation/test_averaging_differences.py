"""The comparison of two batch sizes finds no difference in a mean, and says when it is skipped."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from jdml.compiler.gradient_passes.accumulation import averaging_differences
from jdml.compiler.gradient_passes.accumulation.averaging_differences import (
    AveragingSetup,
    find_differences,
)


def test_a_fixed_batch_size_is_logged_once(caplog):
    def count_differences(size):
        def loss(w, state, x, key):
            return (w * x.reshape(size)).sum(), ({}, state)

        arguments = np.float32(1), None, np.ones(4, np.float32), jax.eval_shape(jax.random.key, 0)
        return len(list(find_differences(loss, arguments, [0], AveragingSetup(2))))

    averaging_differences.log_skipped_check.cache_clear()
    assert count_differences(-1) == 1
    assert not caplog.messages
    assert count_differences(4) == count_differences(4) == 0
    assert caplog.text.count("not checked") == 1


def sum_in_scan(x):
    return jax.lax.scan(lambda total, column: (total + column.sum(), None), 0.0, x.T)[0]


def sum_in_branch(x):
    return jax.lax.cond(x.size > 0, lambda: x.sum(), lambda: 0.0)


def sum_in_other_branch(x):
    return jax.lax.cond(x.size == 0, lambda: 0.0, lambda: x.sum())


SUMS = {
    "scan": sum_in_scan,
    "fori_loop": lambda x: jax.lax.fori_loop(0, 3, lambda i, total: total + x[:, i].sum(), 0.0),
    "update": lambda x: jax.lax.fori_loop(0, 3, lambda i, y: y.at[:, i].set(x[:, i]), x).sum(),
    "window": lambda x: jax.lax.dynamic_update_slice_in_dim(x, x[:, :1], jnp.array(1), 1).sum(),
    "branch": sum_in_branch,
    "other branch": sum_in_other_branch,
    "python loop": lambda x: sum(column.sum() for column in x.T),
    "norm": lambda x: jnp.linalg.norm(x) ** 2,
    "einsum": lambda x: jnp.einsum("bi,bi", x, x),
    "trace": lambda x: jnp.trace(x.T @ x),
    "vdot": lambda x: jnp.vdot(x, x),
    "map": lambda x: jax.lax.map(jnp.sum, x.T).sum(),
    "scatter": lambda x: jnp.zeros(2).at[0].add(x.sum()).sum(),
}


@pytest.mark.parametrize("name", SUMS)
def test_a_sum_differs_and_its_mean_does_not(name):
    def find(get_divisor):
        def loss(w, state, x, key):
            return SUMS[name](w * x) / get_divisor(x), ({}, state)

        key = jax.eval_shape(jax.random.key, 0)
        arguments = np.float32(1), None, np.ones((4, 3), np.float32), key
        return list(find_differences(loss, arguments, [0], AveragingSetup(2)))

    assert not find(len)
    assert find(lambda x: 1)
