"""``jdml.value_and_grad`` has the results of NNX's, inside and outside of ``jdml.jit``."""

import equinox.internal
import jax
import jax.numpy as jnp
import pytest
from flax import nnx

import jdml
from tests.custom_step.programs import assert_close, normal


class Model(nnx.Module):
    def __init__(self):
        self.kernel = self.tied = nnx.Param(jnp.asarray(normal(4, 4)))
        self.adapter = nnx.LoRAParam(jnp.asarray(normal(4, 4, seed=1)))
        self.mean = nnx.BatchStat(jnp.zeros(4))

    def __call__(self, x, sows=False):
        x = x @ (self.kernel[...] + self.adapter[...]) @ self.tied[...]
        self.mean[...] += x.mean(0)
        if sows:
            self.hidden = nnx.Intermediate(x)
        return jnp.mean(x**2)


def functional(grad, a, b, x):
    graph, params, rest = nnx.split(a, nnx.Param, ...)
    return grad(lambda params: nnx.merge(graph, params, rest, copy=True)(x))(params)


CALLS = {
    "filter": lambda grad, a, b, x: grad(Model.__call__, argnums=nnx.DiffState(0, nnx.LoRAParam))(
        a, x
    ),
    "two models": lambda grad, a, b, x: grad(lambda a, b: a(x) * b(x), argnums=(0, 1))(a, b),
    "shared": lambda grad, a, b, x: grad(lambda a, c: a(x) * c[0](x), argnums=(0, 1))(
        a, nnx.List([a])
    ),
    "a pair": lambda grad, a, b, x: grad(lambda pair: pair[0](x) * pair[1](x))((a, b)),
    "returns itself": lambda grad, a, b, x: [grad(lambda a: (a(x), a), has_aux=True)(a)[1](x)],
    "keywords": lambda grad, a, b, x: grad(lambda a, b, x: a(x) * b(x))(a, x=x, b=b),
    "sow": lambda grad, a, b, x: (grad(lambda a: a(x, True))(a), nnx.pop(a, nnx.Intermediate)),
    "variable": lambda grad, a, b, x: grad(lambda w: (x @ w[...]).sum())(a.kernel),
    "functional": functional,
}


@pytest.mark.quick("filter")
@pytest.mark.parametrize("name", CALLS)
def test_gradients_and_updates_are_those_of_nnx(name):
    def run(jit, grad):
        a, b = Model(), Model()
        return jit(lambda *xs: CALLS[name](grad, *xs))(a, b, normal(8, 4)), a, b

    expected = run(nnx.jit, nnx.grad)
    for jit in (nnx.jit, jdml.jit):
        actual = run(jit, jdml.grad)
        assert type(actual[0]) is type(expected[0])
        assert_close(actual, expected)


@pytest.mark.parametrize(
    ("gradient", "message"),
    [
        (lambda w: jdml.grad(lambda w: w)(w), "scalar-output"),
        (lambda w: jdml.grad(lambda w: (w.sum(), w))(w), "has_aux=False, the function must"),
        (lambda w: jdml.grad(jnp.sum, has_aux=True)(w), "must return a pair"),
        (lambda w: jdml.grad(jnp.sum, 1)(w), r"argnums selects \[1\]"),
    ],
)
def test_an_invalid_loss_is_explained(gradient, message):
    with pytest.raises(TypeError, match=message):
        jdml.jit(gradient)(normal(4))


def solve(w, x):
    """Marks its step size as adaptive solvers do, with a derivative rule that only raises."""
    for _ in range(2):
        slope = jnp.tanh(x @ w)
        size = jax.lax.stop_gradient(0.2 / (1 + jnp.abs(slope).max()))
        x += equinox.internal.nondifferentiable(size) * slope
    return x


@pytest.mark.slow
def test_a_loss_with_an_unused_rule_that_raises_gets_micro_batches():
    def loss_fn(w, x):
        return jnp.mean(jax.vmap(solve, (None, 0))(w, x) ** 2)

    w, x = normal(4, 4), normal(8, 4, seed=1)
    step = jdml.jit(jdml.grad(loss_fn), {"data": 2}, accumulate=2)
    assert_close(step(w, x), jax.grad(loss_fn)(w, x))
    assert "2 micro-batches" in str(step.explain())


def closing_in_backward(w, scale, x):
    rescale = jax.custom_vjp(lambda y: y)
    rescale.defvjp(lambda y: (y, None), lambda _, cotangent: (scale * cotangent,))
    return rescale(x @ w).mean()


def closing_in_forward(w, scale, x):
    doubled = 2 * scale
    rescale = jax.custom_vjp(lambda y: y)
    rescale.defvjp(lambda y: (y, doubled), lambda factor, cotangent: (factor * cotangent,))
    return rescale(x @ w).mean()


def closing_in_jvp(w, scale, x):
    doubled = 2 * scale
    rescale = jax.custom_jvp(lambda y: y)
    rescale.defjvps(lambda tangent, *_: doubled * tangent)
    return rescale(x @ w).mean()


def branching_in_rule(w, scale, x):
    rescale = jax.custom_jvp(lambda y, sign: y)
    rescale.defjvps(lambda tangent, _, y, sign: tangent if sign > 0 else -tangent, None)
    return rescale(x @ w, -1.0).mean()


CLOSURE = "because a custom derivative in its loss closes over an array of the step"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("loss_fn", "reason"),
    [
        (closing_in_backward, CLOSURE),
        (closing_in_forward, CLOSURE),
        (closing_in_jvp, CLOSURE),
        (branching_in_rule, "TracerBoolConversionError: Attempted boolean conversion"),
    ],
)
def test_a_loss_that_cannot_be_planned_is_told_the_true_reason(loss_fn, reason):
    arguments = normal(4, 4), 2.0, normal(8, 4, seed=1)
    step = jdml.jit(jdml.grad(loss_fn))
    assert_close(step(*arguments), jax.grad(loss_fn)(*arguments))
    assert reason in " ".join(str(step.explain()).split())
    with pytest.raises(ValueError, match=reason):
        jdml.jit(jdml.grad(loss_fn), accumulate=2)(*arguments)


@pytest.mark.quick("data")
@pytest.mark.parametrize("axis", ["data", "fsdp"])
def test_complex_weights_get_jaxs_gradients(axis):
    def loss_fn(weights, x):
        return jnp.mean(jnp.abs(x @ weights["real"] @ weights["complex"]))

    real, imaginary = jax.random.normal(jax.random.key(0), (2, 4, 4))
    weights = {"real": real, "complex": jax.lax.complex(real, imaginary)}
    x = jnp.tile(imaginary, (2, 1))
    gradients = jdml.jit(jdml.grad(loss_fn), {axis: 2})(weights, x)
    assert_close(gradients, jax.jit(jax.grad(loss_fn))(weights, x))
