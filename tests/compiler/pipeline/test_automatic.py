"""``pipeline_layers`` finds the layers of a loss, and keeps its numbers."""

import dataclasses
import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jdml.compiler.analysis.batch_splitting import nonlinear_rules
from jdml.compiler.pipeline.automatic.loss import with_model_state
from jdml.compiler.pipeline.automatic.random_draws import get_draw_shapes, slice_global_draws
from jdml.compiler.pipeline.automatic.segmented_model import PipelineLossCall
from jdml.partition.pipeline import gpipe, interleaved
from jdml.rewrite import fuse_attention, pipeline_layers, remat_blocks
from jdml.sharding import make_mesh
from jdml.tracing.interpret import evaluate
from jdml.train import make_step
from tests.compiler.gradient_passes.accumulation import losses
from tests.compiler.loss_passes.layered import VECTORS, WIDTH, drawn
from tests.support.planned_mlp import case_of
from tests.support.sharded import assert_work_split, call_split

WEIGHTS = drawn([(WIDTH, WIDTH)] * 4)


def stages(number=2):
    return make_mesh({"stage": number}, devices=jax.devices()[:number])


def chain(layer=lambda x, number, key: jnp.tanh(x), end=lambda x: (x.mean(), {})):
    def loss_fn(weights, x, key):
        for number, weight in enumerate(weights):
            x = layer(x @ weight, number, key)
        return end(x)

    return loss_fn


def assert_same_gradients(pipe, loss_fn, batch=VECTORS, weights=WEIGHTS):
    staged, plain = (jax.jit(jax.value_and_grad(f, has_aux=True)) for f in (pipe, loss_fn))
    args = weights, batch, jax.random.key(3)
    found, wanted = call_split(staged, pipe.mesh, *args), plain(*args)
    # Micro-batches add the same terms in another order.
    jax.tree.map(
        lambda a, b: np.testing.assert_allclose(a, b, atol=1e-6, equal_nan=False), found, wanted
    )


@pytest.mark.slow
def test_layers_that_differ_only_in_a_custom_derivative_stay_different():
    def layer(x, number, key):
        scaled = jax.custom_vjp(lambda x: x)
        scaled.defvjp(lambda x: (x, None), lambda _, gradient: (gradient * (1 + number % 2),))
        return scaled(x)

    assert_same_gradients(pipeline_layers(chain(layer), WEIGHTS, VECTORS, stages()), chain(layer))


clipped = losses.with_gradient(lambda g: g.clip(-0.004, 0.004))
normalized = losses.with_gradient(lambda g: jax.tree.map(lambda x: x / optax.tree.norm(g), g))
shifted = losses.with_gradient(lambda g: g + 0.01)


def product(rule):
    """``x @ w``, with ``rule(gradient, x, w)`` for the gradient of ``w``."""
    function = jax.custom_vjp(jnp.matmul)
    function.defvjp(
        lambda *xs: (jnp.matmul(*xs), xs), lambda xs, g: (g @ xs[1].T, rule(xs[0].T @ g, *xs))
    )
    return function


def with_rules(dense, weights, x, key):
    """Custom derivatives on all layers, a derived weight, the examples, and a penalized weight."""

    @jax.checkpoint
    def layer(x, weight):
        return x + jnp.tanh(dense(x, jax.jit(shifted)(jnp.tanh(weight)))), None

    table, layers = clipped(weights["table"]), normalized(weights["layers"])
    x = x @ table
    if isinstance(layers, list):
        x = functools.reduce(lambda *pair: layer(*pair)[0], layers, x)
    else:
        x, _ = jax.lax.scan(layer, x, layers)
    return jnp.mean((x @ table.T) ** 2) + 0.01 * jnp.sum(table**2), {}


@pytest.mark.slow
@pytest.mark.parametrize(("stack", "whole_batch"), [(list, False), (np.stack, True)])
def test_a_custom_derivative_of_weights_gets_their_whole_gradient(stack, whole_batch):
    weights = {"table": WEIGHTS[0].T, "layers": stack(WEIGHTS)}
    # Only whole_batch=True can split a custom derivative that also takes examples.
    dense = product(lambda gradient, x, w: gradient / jnp.linalg.norm(gradient) + w / 9)
    loss_fn = functools.partial(with_rules, dense if whole_batch else jnp.matmul)
    pipe = pipeline_layers(loss_fn, weights, VECTORS, stages(), whole_batch=whole_batch)
    assert (pipe.share, pipe.is_exact, len(pipe.stacks)) == (0.6, whole_batch, stack is list)
    assert_same_gradients(pipe, loss_fn, weights=weights)


@pytest.mark.parametrize(
    ("rule", "is_linear"),
    [
        (jax.nn.relu, True),
        (losses.with_gradient(lambda g: jnp.where(WEIGHTS[0] > 0, g.T / 2, 0)), True),
        (losses.with_gradient(lambda g: jnp.where(WEIGHTS[0] > 0, g, 1)), False),
        (losses.with_gradient(lambda g: g * g), False),
        (losses.with_gradient(jnp.ones_like), False),
        (losses.with_gradient(lambda g: g.astype(jnp.float8_e5m2).astype(g.dtype)), False),
    ],
)
def test_only_a_linear_rule_may_get_the_terms_of_a_gradient(rule, is_linear):
    (call,) = jax.make_jaxpr(rule)(WEIGHTS[0]).eqns
    assert (
        bool(nonlinear_rules.find_nonlinear_rules(call, [nonlinear_rules.FROM_WEIGHTS]))
        != is_linear
    )


NEEDS_THE_WHOLE_BATCH = {
    "with activations": product(lambda gradient, x, w: gradient / x.max()),
    "of activations": lambda x, w: normalized(x @ w),
    "over time": lambda x, w: jax.lax.fori_loop(0, 2, lambda _, x: x @ clipped(w), x),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", NEEDS_THE_WHOLE_BATCH)
def test_a_rule_that_stages_cannot_apply_once_is_refused_and_not_planned(name):
    def loss_fn(weights, x, key):
        return functools.reduce(NEEDS_THE_WHOLE_BATCH[name], weights, x).mean(), {}

    with pytest.raises(ValueError, match=r"custom derivative at .*test_automatic.py:\d+ needs"):
        pipeline_layers(loss_fn, WEIGHTS, VECTORS, stages())
    case = case_of("h100:2", loss=loss_fn, more_axes=("stage",), whole_batch=True)
    case = dataclasses.replace(case, params=WEIGHTS, batch=VECTORS)
    assert case.pipelines
    assert not case.has_exact_pipelines()


def masked_logits(weights, x, key):
    """The loss selects no -inf or NaN, and no gradient passes the roots of 0."""
    roots = []
    for weight in weights:
        x += jnp.tanh(x @ weight)
        roots.append(jnp.sqrt(x * (x > 0)).sum())
    zero = jnp.sqrt(jnp.sum((weights[0] - WEIGHTS[0]) ** 2))
    log_p = jax.nn.log_softmax(jnp.where(jnp.arange(WIDTH) < 6, x, -jnp.inf))
    picked = log_p.at[:, 9].set(jnp.nan).reshape(-1)[WIDTH * jnp.arange(len(x)) + 3]
    metrics = {"roots": jnp.stack(roots) / 1e3, "zero": (zero * x).mean(), "picked": picked / 9}
    return -picked.mean() + jax.lax.stop_gradient(roots[1]) / 1e3, metrics


@pytest.mark.slow
def test_what_the_loss_does_not_select_makes_no_nan():
    pipe = pipeline_layers(masked_logits, WEIGHTS, VECTORS, stages())
    assert pipe.is_exact
    assert_same_gradients(pipe, masked_logits)


@pytest.mark.slow
def test_time_major_samples_a_shared_leaf_and_a_slice_for_each_layer():
    def loss_fn(weights, batch, key):
        x = batch["frames"]
        shifts = jnp.tanh(x[0, :, :4])
        for number, weight in enumerate(weights):
            x = jnp.tanh(x @ weight) * batch["gains"] + shifts[:, number : number + 1]
        return x.mean(), {}

    batch = {"frames": VECTORS.reshape(2, 8, WIDTH), "gains": VECTORS[0]}
    dims = {"frames": 1, "gains": None}
    pipe = pipeline_layers(
        remat_blocks(loss_fn, policy="dots"), WEIGHTS, batch, stages(), sample_dims=dims
    )
    assert pipe.share == 0.5
    assert_same_gradients(pipe, loss_fn, batch)


@pytest.mark.slow
def test_with_64_bit_types():
    loss_fn = chain(lambda x, number, key: jnp.tanh(x) * jax.random.bernoulli(key, 0.9, x.shape))
    with jax.enable_x64():
        assert_same_gradients(pipeline_layers(loss_fn, WEIGHTS, VECTORS, stages()), loss_fn)


@pytest.mark.quick("threefry2x32")
@pytest.mark.parametrize("generator", ["threefry2x32", "rbg"])
def test_a_micro_batch_draws_its_rows_of_the_whole_batch(generator):
    def draw(key, positions):
        size = len(positions)
        in_loop = jax.lax.map(lambda k: jax.random.bits(k, (size,), "uint8"), jax.random.split(key))
        keys = jax.random.key_data(jax.random.split(key, size))
        tokens = jax.random.bits(key, (2, size * 3)).reshape(2, size, 3).swapaxes(0, 1)
        return in_loop.T, keys, tokens

    key, everything = jax.random.key(1, impl=generator), np.arange(6, dtype=np.uint32)
    whole, micro = (jax.make_jaxpr(draw)(key, x) for x in (everything, everything[1::3]))
    rows = slice_global_draws(micro, get_draw_shapes(whole), ())
    found = jax.jit(lambda *xs: evaluate(rows, xs))(key, everything[1::3])
    for part, wanted in zip(found, jax.jit(draw)(key, everything), strict=True):
        np.testing.assert_array_equal(part, np.asarray(wanted)[1::3])


def all_at_once(weights, state, x, key):
    """A masked mean with a penalty, custom derivatives, and all kinds of metrics and state."""
    mask, y = x > x[:, :1], jnp.concatenate([x, x[::-1]])
    for weight in weights:
        y = losses.with_gradient(lambda g: g * len(g) / 20)(y + jax.nn.relu(y @ weight))
    errors = jnp.subtract(*jnp.split(losses.dropout(y, key), 2)) ** 2 / 100
    loss = jnp.sum(errors * mask) / mask.sum() + jnp.sum(weights[0] ** 2) / len(x) + errors[3, 0]
    metrics = {"perplexity": jnp.exp(loss), "worst": errors.max(), "rows": errors.argmax(1) - 9}
    queue = jnp.concatenate([errors[:, 0], state["queue"]])[:20]
    return loss, (metrics, {"queue": queue, "seen": state["seen"] + (errors > 0.01).sum()})


@pytest.mark.slow
def test_the_whole_batchs_results_also_with_accumulation():
    mesh = make_mesh({"data": 2, "stage": 2}, devices=jax.devices()[:4])
    state = {"queue": np.ones(20, np.float32), "seen": np.int32(0)}

    def loss_fn(weights, state, x, key):
        return all_at_once(weights, state, x, jax.random.key(0))

    options = {"micro_batches": 2, "schedule": gpipe()}
    pipe = pipeline_layers(loss_fn, WEIGHTS, VECTORS, mesh, model_state=state, **options)
    assert (pipe.is_exact, pipe.share) == (True, 0.5)
    options = {"batch_axes": ("data",), "model_state": "mean", "accumulate": 2, "whole_batch": True}
    init_state, step = make_step(pipe, optax.sgd(1.0), mesh, None, pipe.specs, **options)
    new, metrics = step(init_state(WEIGHTS, model_state=state), VECTORS)
    found = (
        (metrics.pop("loss"), (metrics, new.model_state)),
        list(np.subtract(WEIGHTS, new.params)),
    )
    plain = jax.jit(jax.value_and_grad(loss_fn, has_aux=True))
    losses.assert_close(found, plain(WEIGHTS, state, VECTORS, None))
    assert_work_split(step.lower(new, VECTORS).compile(), mesh)


def test_it_describes_its_stages():
    pipe = pipeline_layers(chain(), drawn([(WIDTH, WIDTH)] * 7), VECTORS, stages(4))
    assert str(pipe) == (
        "4 stages run 2 + 2 + 2 + 1 layers, and each holds 29 % of the parameters; with 16 "
        "micro-batches and the schedule 1F1B, a stage idles 16 % of the time (the bubble)"
    )


def printing(x, number, key):
    jax.debug.print("{}", x)
    return x


def numbering(x, number, key):
    keys = jax.vmap(jax.random.fold_in, (None, 0))(key, jnp.arange(len(x)))
    return x + jax.vmap(jax.random.normal)(keys)[:, None]


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"params": drawn([(WIDTH, 8), (8, 4)])}, "no repeated layers.*100 %.*FSDP"),
        ({"schedule": interleaved(3)}, "4 repeated layers, too few for 2 stages of 3 chunks"),
        ({"schedule": "gpipe"}, r"schedule.*gpipe\(\)"),
        ({"micro_batches": 3}, "3 micro-batches do not divide a batch of 16"),
        ({"batch": (VECTORS, VECTORS[:2])}, "the same batch size"),
        ({"loss_fn": chain(printing)}, r"test_automatic.py:\d+ has a side effect"),
        ({"loss_fn": chain(numbering)}, r"test_automatic.py:\d+ uses sample indices"),
        ({"loss_fn": chain(lambda x, *_: x.reshape(16, 16))}, "fails for a micro-batch of 2"),
        ({"loss_fn": chain(end=lambda x: (x.mean(), {"x": x}))}, "metrics/x.*cannot be averaged"),
    ],
)
def test_refusals(changes, message):
    given = {"loss_fn": chain(), "params": WEIGHTS, "batch": VECTORS, "mesh": stages()}
    with pytest.raises(ValueError, match=message):
        pipeline_layers(**given | changes, whole_batch=False)


@pytest.mark.parametrize("rewrite", [remat_blocks, fuse_attention])
def test_other_rewrites_come_first(rewrite):
    with pytest.raises(ValueError, match="before pipeline_layers"):
        rewrite(pipeline_layers(chain(), WEIGHTS, VECTORS, stages()))


def test_a_model_that_gains_little_is_sent_to_fsdp():
    weights = [*WEIGHTS, *drawn([(WIDTH, 16 * WIDTH)])]
    with pytest.warns(UserWarning, match=r"gains little.*holds 90 %.*FSDP.*50 %"):
        pipeline_layers(chain(), weights, VECTORS, stages())


def test_only_plain_sums_over_the_samples_are_added():
    def end(x):
        means = {"late": x.sum() / len(x), "early": (x / len(x)).sum(), "of rows": x.mean(0).sum()}
        others = {"root": jnp.sqrt(x.sum()), "mixed": x.sum() + x.mean(), "most": x.max()}
        return 0.5 * jnp.sum(x**2), means | others | {"correct": (x > 0).sum()}

    loss = with_model_state(chain(end=end), has_state=False)
    call = PipelineLossCall(loss, WEIGHTS, None, VECTORS, jax.random.key(0), [0])
    sums = {difference.path for difference in call.find_differences(2) if difference.is_sum}
    assert sums == {"loss", "metrics/correct"}
