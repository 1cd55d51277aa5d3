"""The batch is found by its use. Most dims here have the size 8, so that shapes cannot tell."""

import jax
import jax.numpy as jnp
import pytest

import jdml
from benchmarks.zoo import ZOO
from jdml.custom_step.analysis import StepAnalysis
from jdml.custom_step.arguments import FlatStep, flatten_call
from jdml.sharding.samples import resolve_sample_dims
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


def find_dims(loss_fn, kind, params, data):
    """Returns the batch dim of each leaf, in a step with this kind of gradient."""

    def step(params, data):
        if kind == "forward":
            return loss_fn(params, data)
        grads = (jdml if kind == "jdml" else jax).grad(loss_fn)(params, data)
        return jax.tree.map(jnp.subtract, params, grads)

    jitted = jdml.jit(step)
    call = jitted._plans.parse((params, data), {})
    flat, leaves = FlatStep(step, jitted._options, call), flatten_call(call)[0]
    dims = StepAnalysis(flat, flat.trace(leaves, None), {}).batch_dims
    return [dims.get(i) for i in range(len(leaves))]


KINDS = ["jdml", "jax", "forward"]


@pytest.mark.quick("attention-jdml", "table-forward")
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("name", CASES)
def test_the_batch_dims_are_found(name, kind):
    model, data, expected = CASES[name]
    dims = find_dims(lambda w, data: jnp.sum(model(w, *data) ** 2), kind, [X] * 3, data)
    assert dims == [None] * 3 + expected


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("name", ZOO)
def test_the_batches_of_the_zoo_are_found(name, kind):
    model = ZOO[name]()
    params = jax.eval_shape(model.create)
    dims = find_dims(
        lambda *xs: model.loss_fn(*xs, jax.random.key(0))[0], kind, params, model.batch
    )
    expected = resolve_sample_dims("zoo", model.batch, model.sample_dims)
    assert dims == [None] * len(jax.tree.leaves(params)) + expected


@pytest.mark.slow
def test_workers_ask_if_a_table_could_be_part_of_the_batch():
    def step(w, x, schedule):
        order = jax.random.permutation(jax.random.key(0), len(x))
        return mlp(w, x[order] * schedule[order, None])

    arguments = lambda: [jnp.ones((8, 8))] * 2, X, floats(16)
    with pytest.raises(ValueError, match=r"x has 8, schedule has 16.*sample_dims"):
        jdml.jit(step, {"data": 2}, workers="data").abstract_state(*arguments)
    named = jdml.jit(step, {"data": 2}, workers="data", sample_dims={"schedule": None})
    assert named.abstract_state(*arguments)[0].shape == (2, 8, 8)
