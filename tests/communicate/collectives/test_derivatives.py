"""Derivatives of compressed collectives, against those of ``jax.lax``."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax import P

from jdml.communicate import all_gather, all_reduce_mean, error_feedback
from jdml.communicate.codecs import int8, one_bit, power_sgd, top_k
from jdml.sharding import collectives, make_mesh
from tests.communicate.collectives.pairs import (
    PAIRS,
    assert_close_in_int8,
    normal,
    with_varying_result,
)

AXES = ("slow", "fast")
X = normal(4, 4, 1024)


def mapped(function, check_vma=True):
    """``function`` on the rows of four workers."""
    mesh = make_mesh({"slow": 2, "fast": 2}, devices=jax.devices()[:4])
    return jax.shard_map(
        lambda x: function(x[0])[None],
        mesh=mesh,
        in_specs=P(AXES),
        out_specs=P(AXES),
        check_vma=check_vma,
    )


def loss_of(collective, axis=AXES):
    """A loss to whose gradient each worker contributes something else."""

    def loss(x):
        y = collective(x, axis)
        weights = jnp.arange(y.size).reshape(y.shape) * (1 + jax.lax.axis_index(axis))
        return (y * y * jnp.cos(weights)).sum()

    return loss


def gradient(collective, check_vma=True):
    return jax.jit(jax.grad(lambda x: mapped(loss_of(collective), check_vma)(x).sum()))


@pytest.mark.quick("two_phase-True")
@pytest.mark.parametrize("check_vma", [True, False])
@pytest.mark.parametrize("name", PAIRS)
def test_the_backward_exchange_is_quantized(name, check_vma):
    ours, exact = PAIRS[name]
    ours = functools.partial(with_varying_result(name) if check_vma else ours, codec=int8())
    compiled = gradient(ours, check_vma).lower(X).compile()
    assert_close_in_int8(compiled(X), gradient(exact, check_vma)(X))
    forward = collectives(jax.jit(mapped(loss_of(ours), check_vma)).lower(X).compile())
    both = collectives(compiled)
    dtypes = {"u8", "f32"} if name == "hierarchical" else {"u8"}
    assert {dtype for op in both for dtype in op.dtypes} == dtypes
    # A reduce-scatter's transpose gathers its chunks, and an all-gather's scatters as many.
    sent, sent_forward = (sum(op.sent_bytes * op.count for op in x) for x in (both, forward))
    assert sent == 2 * sent_forward


@pytest.mark.slow
@pytest.mark.parametrize("name", ["two_phase", "tree", "gather"])
def test_an_invariant_result_has_derivatives_in_both_modes(name):
    ours, exact = PAIRS[name]
    ours = functools.partial(ours, codec=int8())
    assert_close_in_int8(gradient(ours)(X), gradient(exact)(X))

    def tangent(collective):
        return jax.jit(lambda x: jax.jvp(mapped(lambda x: collective(x, AXES)), (x,), (x,))[1])(X)

    np.testing.assert_allclose(tangent(ours), tangent(exact), atol=1e-6)


def in_scan(collective, x, axis):
    return jax.lax.scan(lambda x, _: (x + collective(x, axis), None), x, length=2)[0]


def in_remat(collective, x, axis):
    return jax.checkpoint(lambda x: jnp.tanh(collective(x, axis)))(x)


def in_vmap(collective, x, axis):
    return jax.vmap(lambda x: collective(x, axis))(x.reshape(2, 2, -1))


def in_grad(collective, x, axis):
    return jax.grad(lambda x: (collective(x, axis) ** 2).sum())(x)


@pytest.mark.slow
@pytest.mark.parametrize("transform", [in_scan, in_remat, in_vmap, in_grad])
def test_a_stochastic_codec_under_transformations(transform):
    def ours(x, axis):
        key = jax.random.key(jax.lax.psum(jax.lax.axis_index(axis), axis))  # a tracer
        return all_reduce_mean(x, axis, int8(32, rounding="stochastic"), key=key, to="varying")

    def exact(x, axis):
        return jax.lax.pcast(jax.lax.pmean(x, axis), axis, to="varying")

    found, expected = (gradient(functools.partial(transform, f))(X) for f in (ours, exact))
    assert_close_in_int8(found, expected)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["two_phase", "gather", "scatter"])
def test_along_an_axis_of_vmap(name):
    ours, exact = PAIRS[name]

    @functools.partial(jax.jit, static_argnums=0)
    def gradients(collective, x):
        loss = loss_of(collective, "i")
        outside = jax.grad(lambda x: jax.vmap(loss, axis_name="i")(x).sum())(x)
        return jnp.stack([outside, jax.vmap(jax.grad(loss), axis_name="i")(x)])

    assert_close_in_int8(gradients(functools.partial(ours, codec=int8()), X), gradients(exact, X))


@pytest.mark.slow
@pytest.mark.parametrize("name", ["tree", "gather", "all_to_all"])
def test_bfloat16_without_a_codec(name):
    found, expected = (gradient(f)(X.astype(jnp.bfloat16)) for f in PAIRS[name])
    assert found.dtype == jnp.bfloat16
    assert_close_in_int8(found, expected)  # bfloat16 has 8 significant bits too


@pytest.mark.slow
@pytest.mark.parametrize("to", ["invarying", "varying"])
def test_a_tree_with_empty_replicated_and_unused_leaves(to):
    def through(collective):
        def function(x, axis):
            shared = jax.lax.pmean(x[:1], axis)
            tree = {"own": x, "shared": shared, "empty": x[:0], "unused": x.astype(jnp.bfloat16)}
            tree = collective(tree, axis)
            return jnp.concatenate([tree["own"], tree["shared"], tree["empty"]])

        return gradient(function)(X)

    def exact(tree, axis):
        return jax.tree.map(lambda x: jax.lax.pmean(x, axis), tree)

    ours = functools.partial(all_reduce_mean, codec=int8(), to=to)
    assert_close_in_int8(through(ours), through(exact))


UNSUITED = {
    "error_feedback": lambda x, axis: all_gather(x, axis, error_feedback(int8()), residual=x)[0],
    "top_k": functools.partial(all_reduce_mean, codec=top_k(0.1)),
    "one_bit": functools.partial(all_reduce_mean, codec=one_bit()),
    "power_sgd": functools.partial(all_reduce_mean, codec=power_sgd(2)),
}


@pytest.mark.quick("error_feedback")
@pytest.mark.parametrize("name", UNSUITED)
def test_an_unsuited_codec_raises_only_if_its_derivative_is_needed(name):
    with pytest.raises(ValueError, match=rf"cannot differentiate through codec={name}\(.*int8\(\)"):
        gradient(UNSUITED[name]).trace(X)
    gradient(lambda x, axis: x + jax.lax.stop_gradient(UNSUITED[name](x, axis)).mean()).trace(X)


def test_an_unknown_result_type_raises():
    with pytest.raises(ValueError, match=r"all_gather\(to='same'\): expected one of"):
        jax.eval_shape(mapped(lambda x: all_gather(x, AXES, to="same")), X)
