"""A cached trace is replayed only where it is equivalent to tracing the function again."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.ad_checkpoint import checkpoint_name

from jdml.sharding import Rules, make_mesh, use_rules
from jdml.tracing.trace_cache import CachedTrace, with_cached_traces
from jdml.tracing.walk import get_name_stack, source_line, walk_equations

X = np.linspace(-1, 1, 8, dtype=np.float32)


def holds(cached, x, transform=lambda f: f):
    """Returns what ``is_valid_for`` answers inside a trace of this transformation."""
    answers = []

    def ask(x):
        answers.append(cached.is_valid_for((x,)))
        return jnp.sum(x)

    jax.eval_shape(transform(ask), x)
    return answers[0]


def test_a_function_with_cached_traces_runs_once_for_each_shape():
    shapes = []

    def function(x):
        shapes.append(x.shape)
        return jnp.sum(jnp.sin(x)), len(x)

    cached = with_cached_traces(function)
    jax.eval_shape(cached, X)
    for x in (X, X[:4]):
        gradient, length = jax.jit(jax.grad(cached, has_aux=True))(x)
        np.testing.assert_allclose(gradient, np.cos(x), rtol=1e-6)  # XLA's cosine rounds otherwise.
        assert length == len(x)
    assert shapes == [(8,), (4,)]


def test_a_replay_has_the_equations_lines_and_scopes_of_the_gradient():
    table = jnp.arange(8.0)
    policy = jax.checkpoint_policies.save_only_these_names("kept")
    block = jax.checkpoint(lambda x: jnp.sin(checkpoint_name(jnp.sin(x), "kept")), policy=policy)

    def function(x):
        with jax.named_scope("block"):
            y = jax.nn.relu(block(x))
        return jnp.sum(y * table)

    cached = CachedTrace(function, (X,))
    assert holds(cached, X, jax.grad)
    gradients = [jax.grad(f) for f in (function, lambda x: cached.replay((x,)))]
    direct, replayed = (jax.make_jaxpr(f)(X) for f in gradients)
    assert str(replayed) == str(direct)
    assert list(map(get_name_stack, walk_equations(replayed))) == list(
        map(get_name_stack, walk_equations(direct))
    )
    assert list(map(source_line, replayed.eqns[:3])) == list(map(source_line, direct.eqns[:3]))
    np.testing.assert_array_equal(*(jax.jit(f)(X) for f in gradients))


def test_constants_stay_constants_and_weak_types_stay_weak():
    cached = CachedTrace(lambda x: {"count": len(x), "weak": jnp.sin(1.0), "sum": x.sum()}, (X,))

    @jax.eval_shape
    def _():
        results = cached.replay((jnp.ones(8),))
        assert type(results["count"]) is int
        assert jax.typeof(results["weak"]).weak_type
        assert not jax.typeof(results["sum"]).weak_type


def on_mesh(mesh):
    return jax.ShapeDtypeStruct(X.shape, X.dtype, sharding=jax.NamedSharding(mesh, jax.P("data")))


@pytest.mark.parametrize(
    "context",
    [
        lambda: jax.default_matmul_precision("highest"),
        lambda: jax.set_mesh(make_mesh({"data": 8})),
        lambda: use_rules(make_mesh({"data": 8}), Rules(batch="data")),
    ],
)
def test_another_context_needs_another_trace(context):
    cached = CachedTrace(jnp.sum, (X,))
    with context():
        assert not holds(cached, X)


def test_auto_axes_and_axes_of_size_1_make_no_difference_but_other_types_do():
    def mapped(size):
        return lambda f: lambda x: jax.vmap(lambda: f(x), axis_name="data", axis_size=size)()

    cached = CachedTrace(jnp.sum, (X,))
    assert holds(cached, on_mesh(make_mesh({"data": 8})))
    assert holds(cached, X, mapped(1))
    assert not holds(cached, X, mapped(2))
    explicit = jax.make_mesh((8,), ("data",), (jax.sharding.AxisType.Explicit,))
    for other in (X[:4], X.astype(np.float16), on_mesh(explicit)):
        assert not holds(cached, other)
    assert not holds(CachedTrace(jnp.sum, (X[0],)), 1.0)


def with_own_rule(x):
    mask, identity = x > 0, jax.custom_vjp(lambda x: x)
    identity.defvjp(lambda x: (x, None), lambda _, g: (g * mask,))
    return identity(x)


def with_own_rule_for_jaxs_function(x):
    mask, sign = x > 0, jax.custom_jvp(jnp.sign)
    sign.defjvps(lambda g, *_: g * mask)
    return sign(x)


@pytest.mark.parametrize("function", [with_own_rule, with_own_rule_for_jaxs_function])
def test_a_rule_that_may_close_over_the_call_is_not_differentiated_in_a_replay(function):
    cached = CachedTrace(function, (X,))
    assert holds(cached, X)
    assert not holds(cached, X, jax.grad)
