"""Each collective beside its counterpart in ``jax.lax``, for arrays of at least two dims."""

import functools

import jax
import numpy as np

from jdml.communicate import all_gather, all_reduce_mean, reduce_scatter_mean
from jdml.communicate.collectives import all_to_all


def _scattered_mean(x, axis):
    return jax.lax.psum_scatter(x, axis, scatter_dimension=1, tiled=True) / jax.lax.axis_size(axis)


PAIRS = {
    **{
        topology: (functools.partial(all_reduce_mean, topology=topology), jax.lax.pmean)
        for topology in ("two_phase", "ring", "tree", "hierarchical", "all_gather")
    },
    "gather": (
        functools.partial(all_gather, dim=1),
        functools.partial(jax.lax.all_gather, axis=1, tiled=True),
    ),
    "scatter": (functools.partial(reduce_scatter_mean, dim=1), _scattered_mean),
    "all_to_all": (
        functools.partial(all_to_all, split_dim=1, join_dim=0),
        functools.partial(jax.lax.all_to_all, split_axis=1, concat_axis=0, tiled=True),
    ),
}


def with_varying_result(name):
    """The collective of jdml, with ``to="varying"`` if it has this argument."""
    options = {} if name in ("scatter", "all_to_all") else {"to": "varying"}
    return functools.partial(PAIRS[name][0], **options)


def normal(*shape):
    return np.random.default_rng(0).standard_normal(shape, np.float32)


def assert_close_in_int8(found, expected):
    """A rounding to int8 changes normal numbers by 0.7 %, and a ring of four rounds four times."""
    found, expected = np.asarray(found, np.float32), np.asarray(expected, np.float32)
    assert found.shape == expected.shape
    assert np.linalg.norm(found - expected) < 0.025 * np.linalg.norm(expected)
