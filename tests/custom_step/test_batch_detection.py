"""The batch is found by its use. Most dims here have the size 8, so that shapes cannot tell."""

import jax
import jax.numpy as jnp
import pytest

import jdml
from jdml.custom_step.analysis import StepAnalysis
from jdml.custom_step.arguments import FlatStep, flatten_call
from tests.custom_step.programs import mlp


def floats(*shape):
    return jax.ShapeDtypeStruct(shape, "float32")


def ints(*shape):
    return jax.ShapeDtypeStruct(shape, "int32")


def attention(w, tokens, angles, mask):
    x = (w[0][tokens] * angles) @ w[1]
    return jax.nn.softmax(x @ x.swapaxes(1, 2) + mask) @ x @ w[2]


def contrastive(w, a, b):
    return jax.nn.logsumexp(mlp(w[:2], a) @ mlp(w[2:], b).T, -1)


def graph(w, nodes, edges, senders):
    return jax.ops.segment_sum((nodes @ w[0])[senders] * (edges @ w[1]), senders, len(nodes)) @ w[2]


X = floats(8, 8)
# The model, its data, and the batch dim of each array of the data.
CASES = {
    "one matmul": (lambda w, x, y: x @ w[0] - y, [X, X], [0, 0]),
    "columns": (lambda w, x: w[1] @ (w[0] @ x), [X], [1]),
    "class weights": (lambda w, x, c: mlp(w, x) * c, [X, floats(8)], [0, None]),
    "table": (lambda w, x, y, c: mlp(w, x).sum(1) * c[y], [X, ints(8), floats(8)], [0, 0, None]),
    "indexed dataset": (lambda w, data, i: mlp(w, data[i]), [X, ints(8)], [None, 0]),
    "unused ids": (lambda w, x, ids: mlp(w, x), [X, ints(8)], [0, 0]),
    "two views": (lambda w, a, b: mlp(w, jnp.concatenate([a, b])), [X, floats(16, 8)], [0, 0]),
    "stacked views": (lambda w, a, b: mlp(w, jnp.stack([a, b])), [X, X], [0, 0]),
    "merged views": (lambda w, a, b: mlp(w, jnp.stack([a, b]).reshape(16, 8)), [X, X], [0, 0]),
    "flattened": (
        lambda w, x, y: mlp(w, x.reshape(64, 8))[:, 0] - y.ravel(),
        [floats(8, 8, 8), X],
        [0, 0],
    ),
    "transposed": (lambda w, x: mlp(w, x.swapaxes(0, 1)), [floats(8, 8, 8)], [0]),
    "attention": (attention, [ints(8, 8), X, X], [0, None, None]),
    "one sequence": (attention, [ints(1, 8), X, X], [0, None, None]),
    "one example": (lambda w, x, y: mlp(w, x) - y, [floats(1, 8)] * 2, [0, 0]),
    "contrastive": (contrastive, [X, X], [0, 0]),
    "graph": (graph, [X, floats(24, 8), ints(24)], [0, 0, 0]),
    "no matmul": (lambda w, u, v: w[0][u] * w[1][v] + w[2][u], [ints(8)] * 2, [0, 0]),
    "own micro-batches": (
        lambda w, x: jax.lax.map(lambda x: mlp(w, x), x.reshape(2, 4, 8)),
        [X],
        [0],
    ),
}


@pytest.mark.quick("attention-jdml", "table-forward")
@pytest.mark.parametrize("kind", ["jdml", "jax", "forward"])
@pytest.mark.parametrize("name", CASES)
def test_the_batch_dims_are_found(name, kind):
    model, data, expected = CASES[name]

    def step(w, data):
        loss_fn = lambda w: jnp.sum(model(w, *data) ** 2)  # noqa: E731
        if kind == "forward":
            return loss_fn(w)
        return jax.tree.map(jnp.subtract, w, (jdml if kind == "jdml" else jax).grad(loss_fn)(w))

    jitted = jdml.jit(step)
    call = jitted._plans.parse(([X] * 3, data), {})
    flat = FlatStep(step, jitted._options, call)
    dims = StepAnalysis(flat, flat.trace(flatten_call(call)[0], None), {}).batch_dims
    assert [dims.get(i) for i in range(3 + len(data))] == [None] * 3 + expected
