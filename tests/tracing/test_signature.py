"""Equations that compute different values or gradients have different signatures."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.extend.core import Primitive

from jdml.tracing.origins import ValueNumbering
from jdml.tracing.signature import equation_signature, program_signature


def with_vjp(backward, forward=lambda x: (jnp.exp(x),) * 2):
    function = jax.custom_vjp(jnp.exp)
    function.defvjp(forward, lambda kept, gradient: (backward(kept, gradient),))
    return function


def with_jvp(slope):
    function = jax.custom_jvp(jnp.exp)
    function.defjvps(lambda tangent, y, x: tangent * slope)
    return function


def primitive(_):
    own = Primitive("own")
    own.def_abstract_eval(lambda x: x)
    return own.bind


def drawing(is_partitionable):
    @jax.jit
    def draw(x):
        with jax.threefry_partitionable(is_partitionable):
            return jax.random.bits(jax.random.key(0), x.shape)

    return draw


def in_loop(function):
    return jax.checkpoint(lambda x: jax.lax.fori_loop(0, 2, lambda _, x: function(x), x))


FUNCTIONS = {
    "cotangent": lambda b: with_vjp(lambda y, g: g * (y if b else g)),
    "residual": lambda b: with_vjp(jnp.multiply, lambda x: (jnp.exp(x), x if b else jnp.exp(x))),
    "forward rule": lambda b: with_vjp(jnp.multiply, lambda x: (jnp.exp(x) + float(b), x)),
    "constant": lambda b: with_vjp(lambda y, g: g * np.float32([1, 1, b])),
    "tangent": lambda b: with_jvp(np.float32([1, 1, b])),
    "nested": lambda b: in_loop(with_jvp(float(b))),
    "callback": lambda b: lambda x: jax.pure_callback(np.sin if b else np.cos, x, x),
    "threefry": drawing,
}


def signature_of(function):
    return equation_signature(
        jax.make_jaxpr(function)(np.ones(3, np.float32)).eqns[-1], with_gradient=True
    )


@pytest.mark.parametrize("name", FUNCTIONS)
def test_only_equal_functions_are_equal(name):
    first, again, other = (signature_of(FUNCTIONS[name](x)) for x in (True, True, False))
    assert first == again
    assert first != other


@pytest.mark.parametrize("make", [primitive, lambda _: with_vjp(lambda y, g: 1 / 0)])
def test_what_cannot_be_compared_is_not_equal(make):
    assert signature_of(make(0)) != signature_of(make(1))


def test_callbacks_of_two_traces_are_equal_only_at_one_line():
    def function(x):
        sine = jax.pure_callback(lambda x: np.sin(x), x, x)
        return sine, jax.pure_callback(lambda x: np.cos(x), x, x)

    expressions, x = ValueNumbering(), np.ones(3, np.float32)
    first = expressions.number_results(jax.make_jaxpr(function)(x))
    assert first == expressions.number_results(jax.make_jaxpr(lambda x: function(x))(x))
    assert first[0] != first[1]


def test_a_rule_with_static_arguments_is_compared_by_identity():
    scale_gradient = jax.custom_vjp(lambda factor, x: x, nondiff_argnums=(0,))
    scale_gradient.defvjp(lambda factor, x: (x, None), lambda factor, _, g: (factor * g,))
    twice, thrice = (jax.make_jaxpr(scale_gradient, 0)(n, 1.0).jaxpr for n in (2, 3))
    keys = {program_signature(x.invars, x.eqns, x.outvars) for x in (twice, twice, thrice)}
    assert len(keys) == 2
