"""``jdml.value_and_grad`` has the results of NNX's, inside and outside of ``jdml.jit``."""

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


@pytest.mark.slow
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
