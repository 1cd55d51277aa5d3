"""The batch is found by its use. Most dims here have the size 8, so that shapes cannot tell."""

import jax
import jax.numpy as jnp
import optax
import pytest
from flax import nnx

import jdml
from benchmarks.zoo import ZOO
from jdml.aggregate import mean_gradients
from jdml.communicate.codecs import int8
from jdml.custom_step.analysis.readings import list_readings
from jdml.custom_step.analysis.roles import StepAnalysis
from jdml.custom_step.arguments import FlatUserStep, flatten_call
from jdml.sharding.batches.samples import resolve_sample_dims
from tests.custom_step.programs import assert_close, initializer, layers, mlp, normal, update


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


def bare_attention(w, tokens):
    x = w[0][tokens]
    for _ in range(3):
        x += jax.nn.softmax((x @ w[1]) @ x.mT) @ (x @ w[2])
    return x


def spectral_norm(w, x, u):
    return mlp([w[0] / (u @ w[0].T @ w[0] @ u.T), *w[1:]], x)


def two_towers(w, a, b):
    return mlp(w[:2], a) @ (b @ w[2]).T


def two_terms(w, a, b):
    return mlp(w, a).mean() + mlp(w, b).mean()


def skip_gram(w, words, negatives):
    return jax.nn.softplus(w[0][words] @ w[1][negatives].T).sum(1)


def positions(w, x, table):
    return (x @ w[0] + table @ w[1]) @ w[2]


def grid_first(w, weather, land):
    x = (weather * land[..., None]).transpose(1, 2, 0, 3).reshape(64, 8, 8) @ w[0]
    return mlp(w[1:], x + jnp.roll(x, 8, axis=0))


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
    "bare attention": (bare_attention, [ints(4, 32)], [0]),
    "spectral norm": (spectral_norm, [X, floats(1, 8)], [0, None]),
    "shuffled": (
        lambda w, x, u: spectral_norm(w, x[jnp.argsort(x[:, 0])], u),
        [X, floats(1, 8)],
        [0, None],
    ),
    "positions": (positions, [floats(8, 8, 8), X], [0, None]),
    "broadcast positions": (positions, [floats(8, 8, 8), floats(1, 8, 8)], [0, None]),
    "land mask": (grid_first, [floats(8, 8, 8, 8), X], [0, None]),
    "null prompt": (two_terms, [X, floats(1, 8)], [0, None]),
    "class prompts": (contrastive, [X, floats(20, 8)], [0, None]),
    "hard negatives": (contrastive, [X, floats(16, 8)], [0, 0]),
    "shared negatives": (skip_gram, [ints(4), ints(16)], [0, None]),
    "grid": (
        lambda w, x, grid, y: two_towers(w, x, grid) - y,
        [X, floats(16, 8), floats(8, 16)],
        [0, None, 0],
    ),
    "boundary points": (two_terms, [X, floats(2, 8)], [0, None]),
    "unlabelled": (two_terms, [X, floats(28, 8)], [0, 0]),
    "covariance": (lambda w, a, b: mlp(w, a).T @ mlp(w, b), [X, X], [0, 0]),
    "one column": (lambda w, x: jax.vmap(lambda x: w[1] @ (w[0] @ x))(x), [floats(1, 8)], [0]),
    "own micro-batches": (
        lambda w, x: jax.lax.map(lambda x: mlp(w, x), x.reshape(2, 4, 8)),
        [X],
        [0],
    ),
}


def analyze(step, *arguments, **options):
    """Analyzes a step for four devices."""
    jitted = jdml.jit(step, **options)
    call = jitted._plans.parse(arguments, {})
    flat = FlatUserStep(step, jitted._options, call)
    trace = flat.trace(flatten_call(call)[0], None)
    return StepAnalysis(flat, trace, flat.given_dims, num_parts=4)


def find_dims(loss_fn, kind, params, data):
    """Returns the batch dim of each leaf, in a step with this kind of gradient."""

    def step(params, data):
        if kind == "forward":
            return loss_fn(params, data)
        grads = (jdml if kind == "jdml" else jax).grad(loss_fn)(params, data)
        return jax.tree.map(jnp.subtract, params, grads)

    analysis = list_readings(analyze(step, params, data))[0]
    return list(map(analysis.batch_dims.get, range(len(analysis.leaves))))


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


@pytest.mark.slow
@pytest.mark.parametrize(
    ("sample_dims", "dims", "size"),
    [({}, [0, 0], 4), ({"a": None}, [0], 24), ({"b": None}, [0], 4), ({"a": 1, "b": None}, [1], 6)],
)
def test_sample_dims_reach_the_arrays_that_a_loss_gets(sample_dims, dims, size):
    def step(w, a, b):
        return jdml.grad(two_terms)(w, a.reshape(4, 6, 8), jnp.tile(b, (2, 1)))

    (site,) = analyze(
        step, [X] * 2, floats(4, 6, 2, 4), floats(12, 8), sample_dims=sample_dims
    ).sites
    assert (list(site.batch.values()), site.batch_size, len(site.weights)) == (dims, size, 2)


@pytest.mark.slow
def test_a_differentiated_input_is_a_batch_and_a_soft_prompt_is_not():
    def step(w, chains, x):
        chains -= jdml.grad(lambda chains: mlp(w, chains).sum())(chains)
        return jdml.grad(two_terms)(w, chains, x), chains

    analysis = analyze(step, [X] * 2, X, X)
    assert (analysis.params, analysis.batch_dims) == ({0, 1}, {2: 0, 3: 0})
    analysis = analyze(jdml.grad(two_terms, 1), [X] * 2, X, X)
    assert (analysis.params, analysis.batch_dims) == ({2}, {3: 0})


@pytest.mark.slow
def test_spectral_normalization_keeps_the_codec_and_the_micro_batches():
    def create():
        layer = nnx.Linear(32, 64, kernel_init=initializer, rngs=nnx.Rngs(0))
        return nnx.SpectralNorm(layer, update_stats=True, rngs=nnx.Rngs(0))

    def gradient(model, x, grad=jdml.grad):
        return grad(lambda model: jnp.mean(model(x) ** 2))(model)

    x = normal(16, 32)
    step = jdml.jit(gradient, {"data": 4}, codec=int8(), accumulate=2)
    assert_close([step(create(), x)], [gradient(create(), x, nnx.grad)], 3e-2)  # for int8
    assert "xi8>" in step.lower(create(), x).as_text()


def start_workers(model, *data, **options):
    tx = optax.chain(mean_gradients("data"), optax.sgd(0.1))

    def function(w, opt_state, a, b):
        loss, grads = jdml.value_and_grad(lambda w: model(w, a, b).mean())(w)
        return *update(w, opt_state, grads, tx), loss

    w = layers(8, 8, 8, 8)
    step = jdml.jit(function, {"data": 4}, workers="data", **options)
    return step, step.init(lambda: (w, tx.init(w)), *data)


@pytest.mark.slow
@pytest.mark.parametrize("batch_size", [4, 8])
@pytest.mark.parametrize("model", [skip_gram, contrastive])
def test_each_worker_gets_all_of_a_side_input(model, batch_size):
    data = jnp.arange(batch_size), jnp.arange(12) % 8
    sample_dims = {}
    if model is contrastive:
        data = normal(batch_size, 8), normal(12, 8, seed=1)
        sample_dims = {"b": None}
        with pytest.raises(ValueError, match=r"pairs all rows of a and b.*sample_dims"):
            start_workers(model, *data)
    step, state = start_workers(model, *data, sample_dims=sample_dims)
    expected = model(layers(8, 8, 8, 8), *data).reshape(4, -1).mean(1)
    assert_close([step(*state, *data)[-1]], [expected])


@pytest.mark.slow
def test_a_workers_single_example_is_not_broadcast_to_a_carry():
    step = jdml.jit(lambda w, h, x: (w, mlp(w, h + x)), {"data": 8}, workers="data")
    with pytest.raises(ValueError, match="h has 8 rows, but each worker gets one example of x"):
        step.abstract_state(lambda: (layers(8, 8, 8), jnp.zeros((8, 8))), X)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("model", "named", "message"),
    [
        (lambda w, a, b: contrastive(w, a[:, 0], b), {"a": 0}, "may not include b"),
        (lambda w, a, b: mlp(w, a).mean() + mlp(w, b).mean(), {}, "may not include b"),
        (lambda w, a, b: jax.lax.map(lambda x: mlp(w, x), a), {"b": None}, "could be dim 1 of a"),
    ],
    ids=["tower", "term", "map"],
)
def test_workers_ask_before_they_divide_what_may_not_be_examples(model, named, message):
    data = normal(12, 4, 8), normal(12, 8, seed=1)
    with pytest.raises(ValueError, match=message):
        start_workers(model, *data, sample_dims=named, loss_per_part=True)
    start_workers(model, *data, sample_dims={"a": 0, "b": 0}, loss_per_part=True)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("tx", "batch_size"),
    [
        (optax.adam(0.1), 8),
        (optax.adam(0.1), 1),
        (optax.adafactor(0.1, min_dim_size_to_factor=4), 8),
    ],
    ids=["adam", "adam with one example", "adafactor"],
)
def test_the_moments_of_a_1x1_kernel_are_no_single_examples(tx, batch_size):
    def loss_fn(w, x):
        x = jax.lax.conv_general_dilated(
            x, w[0], (1, 1), "SAME", None, None, ("NHWC", "HWIO", "NHWC")
        )
        x = jnp.stack([x.mean((1, 2))])  # the outputs of all layers, as in DETR with one layer
        return mlp(w[1:], x).sum()

    def step(w, opt_state, x):
        return update(w, opt_state, jdml.grad(loss_fn)(w, x), tx)

    w = [floats(1, 1, 8, 8), X, X]
    opt_state = jax.eval_shape(tx.init, w)
    analysis = analyze(step, w, opt_state, floats(batch_size, 4, 4, 8))
    assert analysis.batch_dims == {len(analysis.leaves) - 1: 0}
    assert analysis.inner_batch_size == batch_size


@pytest.mark.slow
def test_muon_does_not_make_a_square_kernel_the_batch():
    tx = optax.contrib.muon(0.01)

    def train_step(w, opt_state, x):
        grads = jdml.grad(lambda w: (x + jnp.tanh(x @ w)).mean())(w)
        return update(w, opt_state, grads, tx)

    w = normal(8, 8)
    report = jdml.jit(train_step, {"data": 4}).explain(w, tx.init(w), normal(12, 8))
    assert "the examples are in 'x'" in report.lines
