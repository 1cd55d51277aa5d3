"""The shortcuts for equal layers give the same programs as JAX's own evaluation."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.extend.core import jaxpr_as_fun
from jax.sharding import AxisType

from jdml.tracing.inlining import inline_segments
from jdml.tracing.interpret import evaluate
from jdml.tracing.shared_segments import is_segment, with_shared_segments
from jdml.tracing.walk import get_name_stack, source_line

WEIGHTS = list(np.random.default_rng(0).normal(size=(7, 4, 4)).astype(np.float32))
X = np.ones((2, 4), np.float32)


def loss_fn(weights, x, wrap=lambda layer: layer):
    for index, w in enumerate(weights):
        scale = 0.25 if index == 3 else 0.5  # This layer differs only in a constant.
        with jax.named_scope(f"layer{index}"):
            x = wrap(lambda x, w, scale=scale: jnp.where(x > 0, x, scale * jnp.sin(x)) @ w)(x, w)
    return x.sum()


def describe(jaxpr):
    return [(x.primitive.name, get_name_stack(x), source_line(x)) for x in jaxpr.eqns]


@pytest.mark.parametrize("axis_type", [None, AxisType.Auto, AxisType.Explicit])
def test_staged_equations_equal_bound_ones(axis_type):
    jaxpr = jax.make_jaxpr(loss_fn)(WEIGHTS, X)
    x = X  # Without a mesh, the types are unchanged, and so the equations are copied.
    if axis_type:
        mesh = jax.make_mesh((2,), ("data",), (axis_type,))
        x = jax.ShapeDtypeStruct(X.shape, X.dtype, sharding=jax.NamedSharding(mesh, jax.P()))
    bound = jax.make_jaxpr(jaxpr_as_fun(jaxpr))(*WEIGHTS, x)
    staged = jax.make_jaxpr(lambda *xs: evaluate(jaxpr, xs))(*WEIGHTS, x)
    assert (str(staged), describe(staged)) == (str(bound), describe(bound))
    assert [x.outvars[0].aval for x in staged.eqns] == [x.outvars[0].aval for x in bound.eqns]


def test_equal_layers_are_differentiated_once_and_keep_their_names():
    plain = jax.make_jaxpr(jax.grad(loss_fn))(WEIGHTS, X)
    shared = jax.make_jaxpr(jax.grad(with_shared_segments(loss_fn)))(WEIGHTS, X)
    bodies = [id(x.params["jaxpr"]) for x in shared.eqns if is_segment(x)]
    # Forward and backward; the first layer differs in that its input has no gradient.
    assert (len(bodies), len(set(bodies))) == (12, 4)

    def list_matmuls(jaxpr):
        return [x for x in describe(jaxpr) if x[0] == "dot_general" and "transpose" in x[1]]

    assert list_matmuls(inline_segments(shared)) == list_matmuls(plain)


@pytest.mark.slow
@pytest.mark.parametrize("wrap", [lambda layer: layer, jax.checkpoint])
def test_shared_segments_keep_the_gradient(wrap):
    def loss(weights):
        return loss_fn(weights, X, wrap)

    shared = inline_segments(jax.make_jaxpr(jax.grad(with_shared_segments(loss)))(WEIGHTS))
    np.testing.assert_allclose(jaxpr_as_fun(shared)(*WEIGHTS), jax.grad(loss)(WEIGHTS), rtol=1e-5)
