"""Collectives in a partly manual ``shard_map``: each device sends only its shards."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax import P
from jax.sharding import AxisType

from jdml.communicate import all_reduce_mean, error_feedback
from jdml.communicate.codecs import int8, top_k
from jdml.sharding import bytes_per_axis, collectives
from tests.communicate.collectives.pairs import (
    PAIRS,
    assert_close_in_int8,
    normal,
    with_varying_result,
)

TYPES = {"auto": AxisType.Auto, "explicit": AxisType.Explicit}
X = normal(4, 8, 64, 256)


def make_mesh(kind, shape=(4, 2), names=("dp", "tp")):
    return jax.make_mesh(shape, names, axis_types=(TYPES[kind],) * len(shape))


def mapped(function, axis="dp", check_vma=True):
    """``function`` on the workers' rows, with all other mesh axes left to JAX."""

    def body(*args):
        return jax.tree.map(lambda x: x[None], function(*jax.tree.map(lambda x: x[0], args)))

    names = {axis} if isinstance(axis, str) else set(axis)
    spec = P(axis)
    return jax.shard_map(body, in_specs=spec, out_specs=spec, axis_names=names, check_vma=check_vma)


def run(function, mesh, *args):
    """Returns the result, and the bytes that a device sends over each axis."""
    compiled = jax.jit(function).lower(*args).compile()
    sent = dict(bytes_per_axis(collectives(compiled, mesh), unknown_count=0))
    return compiled(*args), sent


def by_vmap(collective, x):
    return jax.jit(jax.vmap(lambda x: collective(x, "i"), axis_name="i"))(x)


@pytest.mark.quick("two_phase-explicit")
@pytest.mark.parametrize("kind", TYPES)
@pytest.mark.parametrize("name", PAIRS)
def test_sends_a_quarter_of_its_shard(name, kind):
    ours, exact = PAIRS[name]
    expected = by_vmap(exact, X)
    mesh, axis = make_mesh(kind), "dp"
    if name == "hierarchical":
        mesh, axis = make_mesh(kind, (2, 2, 2), ("dp", "fast", "tp")), ("dp", "fast")
    with jax.set_mesh(mesh):
        x = jax.device_put(X, P(axis, None, None, "tp"))
        result, sent = run(mapped(lambda x: ours(x, axis, int8()), axis), mesh, x)
    assert_close_in_int8(result, expected)
    assert result.sharding.spec == x.sharding.spec
    assert not any("tp" in axes for axes in sent)
    # The bytes of f32, in shards.
    shards = {"all_gather": 3, "gather": 3, "tree": 2, "scatter": 0.75, "all_to_all": 0.75}
    shards |= {"hierarchical": 0.5}
    assert sent[("dp",)] <= 0.255 * shards.get(name, 1.5) * X[0].nbytes / 2


@pytest.mark.slow
@pytest.mark.parametrize("check_vma", [True, False])
@pytest.mark.parametrize("kind", TYPES)
def test_a_tree_with_error_feedback_and_any_shardings(kind, check_vma):
    specs = {"rows": P("dp", "tp"), "columns": P("dp", None, "tp"), "whole": P("dp")}
    x = {name: normal(4, 24, 100) for name in specs}
    x |= {"scalar": normal(4), "empty": normal(4, 0, 2)}
    mesh = make_mesh(kind)

    def reduce(x):
        zeros = jax.tree.map(lambda leaf: jnp.zeros(leaf.shape), x)
        return all_reduce_mean(x, "dp", error_feedback(int8()), residual=zeros)

    with jax.set_mesh(mesh):
        placed = {name: jax.device_put(leaf, specs.get(name, P("dp"))) for name, leaf in x.items()}
        (mean, residual), sent = run(mapped(reduce, check_vma=check_vma), mesh, placed)
    assert set(sent) == {("dp",)}
    assert sent[("dp",)] < 0.4 * 1.5 * 2 * x["rows"][0].nbytes  # short messages have padding
    for name, leaf in x.items():
        corrected = np.asarray(mean[name])[0] + np.asarray(residual[name]).mean(0)
        np.testing.assert_allclose(corrected, leaf.mean(0), atol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("kind", TYPES)
@pytest.mark.parametrize("name", ["gather", "scatter", "all_to_all"])
def test_the_split_dim_may_be_sharded_too(name, kind):
    ours, exact = PAIRS[name]
    x = normal(4, 2, 8, 3)
    expected = by_vmap(exact, x)
    with jax.set_mesh(make_mesh(kind)):
        x = jax.device_put(x, P("dp", None, "tp"))
        result = jax.jit(mapped(lambda x: ours(x, "dp")))(x)
    np.testing.assert_allclose(result, expected, atol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("codec", [int8(rounding="stochastic"), top_k(0.5)], ids=["int8", "top_k"])
def test_explicit_and_auto_axes_together(codec):
    types = AxisType.Explicit, AxisType.Explicit, AxisType.Auto
    mesh = jax.make_mesh((2, 2, 2), ("dp", "tp", "sp"), axis_types=types)
    x = X[:2] * (np.arange(256) % 2)  # top_k loses nothing

    def reduce(x):
        return all_reduce_mean(x, "dp", codec, key=jax.random.key(0))

    with jax.set_mesh(mesh):
        result, sent = run(mapped(reduce), mesh, jax.device_put(x, P("dp", "sp", None, "tp")))
    assert_close_in_int8(np.asarray(result)[0], x.mean(0))
    assert sent.get(("sp",), 0) < 100  # The cells of top_k agree on when their search ends.


@pytest.mark.slow
@pytest.mark.parametrize("kind", TYPES)
@pytest.mark.parametrize("result_type", ["varying", "invarying", "unchecked"])
@pytest.mark.parametrize("name", ["two_phase", "gather"])
def test_gradients(name, result_type, kind):
    ours, exact = PAIRS[name]
    ours = with_varying_result(name) if result_type == "varying" else ours

    def loss(collective, x, axis):
        return (collective(x, axis) ** 2).sum()

    expected = jax.grad(lambda x: by_vmap(functools.partial(loss, exact), x).sum())(X)
    own_loss = functools.partial(loss, functools.partial(ours, codec=int8()), axis="dp")
    losses = mapped(own_loss, check_vma=result_type != "unchecked")
    mesh = make_mesh(kind)
    with jax.set_mesh(mesh):
        x = jax.device_put(X, P("dp", None, None, "tp"))
        found, sent = run(jax.grad(lambda x: losses(x).sum()), mesh, x)
    assert_close_in_int8(found, expected)
    num_exchanges = 1 if result_type == "invarying" else 2
    shards = num_exchanges * (3 if name == "gather" else 1.5)
    assert sum(sent.values()) <= 0.255 * shards * X[0].nbytes / 2
