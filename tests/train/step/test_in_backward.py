"""Exchanging gradients during the backward pass gives the same results as an exchange after it."""

import dataclasses
import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

from jdml.aggregate import average_params, mean_gradients
from jdml.communicate import error_feedback
from jdml.communicate.codecs import int8, power_sgd
from jdml.models import Transformer, TransformerConfig, training_loss
from jdml.rewrite import remat_blocks
from jdml.sharding import collectives, make_mesh, no_mesh, presets, scan_layers
from jdml.train import make_step
from tests.support.marks import slow

CONFIG = TransformerConfig(
    vocab_size=32, num_layers=2, embed_dim=32, num_heads=2, num_kv_heads=2, head_dim=16,
    mlp_dim=64, max_seq_len=16,
)  # fmt: skip
TOKENS = np.random.default_rng(0).integers(32, size=(8, 13)).astype(np.int32)
BATCH = {"inputs": TOKENS[:, :-1], "targets": TOKENS[:, 1:]}


@functools.cache
def start(**changes):
    config = dataclasses.replace(CONFIG, **changes)
    graphdef = nnx.graphdef(nnx.eval_shape(lambda: Transformer(config, rngs=nnx.Rngs(0))))
    params = jax.jit(lambda: nnx.state(Transformer(config, rngs=nnx.Rngs(0))))()

    def loss_fn(params, batch, key):
        return training_loss(
            nnx.merge(graphdef, params), batch["inputs"], batch["targets"], key=key
        )

    return loss_fn, nnx.to_pure_dict(params)


def build(loss_fn, tx, exchange, in_backward, workers=2, **options):
    mesh = make_mesh({"data": workers}, devices=jax.devices()[:workers])
    options |= {"rules": presets.data_parallel(), "in_backward": exchange if in_backward else None}
    options |= {"loss_per_part": True}  # the layers of ``stack`` return a mean over the samples
    return make_step(loss_fn, tx if in_backward else optax.chain(exchange, tx), mesh, **options)


def state_after(steps, tx, exchange, in_backward, problem, **options):
    """The state after some steps, by default on two workers."""
    loss_fn, params = problem
    init, step = build(loss_fn, tx, exchange, in_backward, **options)
    state = init(params)
    for _ in range(steps):
        state, _ = step(state, BATCH)
    return state


def compare(got, wanted):
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, rtol=1e-4, atol=2e-6), got, wanted)


@pytest.mark.slow
def test_what_was_sent_and_what_is_owed_are_the_gradients():
    """In two steps that do not change the parameters, so their gradients are equal."""
    loss_fn, params = own_loss("one stack"), own_params()
    params = {name: x for name, x in params.items() if name != "second"}  # which is not used
    summing = optax.chain(optax.trace(decay=1.0), optax.scale(0.0))
    exchange = mean_gradients("data", error_feedback(int8(block=32)))
    (exchanged, (sums, _)) = state_after(2, summing, exchange, True, (loss_fn, params)).opt_state
    owed = jax.tree.map(lambda x: x.mean(axis=0), exchanged.residual)
    assert all(np.abs(x).max() > 0 for x in jax.tree.leaves(owed))
    halves = jax.tree.map(lambda x: x.reshape(2, 4, -1), BATCH)

    def mean_loss(params):
        return jax.vmap(lambda half: loss_fn(params, half, None)[0])(halves).mean()

    with no_mesh():
        gradients = jax.jit(jax.grad(mean_loss))(params)
    compare(jax.tree.map(np.add, sums.trace, owed), jax.tree.map(lambda g: 2 * g, gradients))


@pytest.mark.slow
def test_exact_means_are_those_after_the_pass():
    """This includes clipping by the norm of all gradients, and the structure of the state."""
    tx = optax.chain(optax.clip_by_global_norm(0.5), optax.sgd(0.1, momentum=0.9))
    problem = own_loss("two stacks"), own_params()
    after, inside = (state_after(3, tx, EXACT, early, problem) for early in (False, True))
    assert jax.tree.structure(after) == jax.tree.structure(inside)
    compare((inside.params, inside.opt_state), (after.params, after.opt_state))


@pytest.mark.slow
@pytest.mark.parametrize(
    "changes",
    [
        {
            "attention": "ring",
            "flatten_tokens": False,
            "window": 4,
            "remat": "offload_dots",
            "unroll": True,
        },
    ],
)
def test_decoders(changes):
    tx, problem = optax.sgd(0.1, momentum=0.9), start(**changes)
    after, inside = (state_after(2, tx, EXACT, early, problem) for early in (False, True))
    compare(inside.params, after.params)


@pytest.mark.slow
@pytest.mark.parametrize("codec", [int8(), error_feedback(int8())], ids=["int8", "feedback"])
def test_uncompressed_weights_are_found_by_their_paths_in_the_model(codec):
    loss_fn, params = problem = own_loss("one stack"), own_params()
    halves = jax.tree.map(lambda x: x.reshape(2, 4, -1), BATCH)
    exact = jax.grad(lambda p: jax.vmap(lambda x: loss_fn(p, x, None)[0])(halves).mean())(params)
    exchange = mean_gradients("data", codec, uncompressed="^(first|shift)$")
    means = state_after(1, optax.trace(0.0), exchange, True, problem).opt_state[1].trace
    norm = np.linalg.norm
    assert [x for x, y in exact.items() if norm(means[x] - y) < 1e-5 * norm(y)] == [
        "first",
        "shift",
    ]


def own_params(num_layers=3, width=32):
    shapes = {"table": (32, width), "shift": (width,), "gates": (num_layers, width)}
    shapes |= dict.fromkeys(("first", "second"), (num_layers, width, width))
    draws = np.random.default_rng(1)
    return {name: draws.normal(size=shape).astype("f4") / 6 for name, shape in shapes.items()}


def stack(params, name, x):
    """Layers with a shared parameter, further inputs and outputs, integers and random keys."""

    def layer(carry, kernel, inputs):
        (x, count), (gate, key) = carry, inputs
        y = jnp.tanh(x @ kernel + params["shift"]) * gate * jax.random.bernoulli(key, 0.8, x.shape)
        return (x + y / count, count + 1), (jnp.mean(y**2), count)

    inputs = 1 + params["gates"], jax.random.split(jax.random.key(0), len(params[name]))
    (x, _), (sizes, _) = scan_layers(layer, (x, jnp.int32(1)), params[name], inputs)
    return x + sizes.sum()


MODELS = {
    "one stack": lambda p, x: stack(p, "first", x),
    "two stacks": lambda p, x: stack(p, "second", stack(p, "first", x)),
    "no gradient": lambda p, x: stack(p, "second", jax.lax.stop_gradient(stack(p, "first", x))),
    "in a loop": lambda p, x: stack(p, "second", jax.lax.map(lambda x: stack(p, "first", x), x)),
    "twice": lambda p, x: stack(p, "first", stack(p, "first", x)),
    "printing": lambda p, x: jax.debug.print("{}", x.sum()) or stack(p, "first", x),
    "rewritten": remat_blocks(lambda p, x: stack(p, "first", x)),
    "also outside": lambda p, x: stack(p, "first", x) @ p["first"][0],
}
EXACT, INT8 = mean_gradients("data"), mean_gradients("data", error_feedback(int8(block=32)))
# With a small epsilon Adam would magnify the rounding errors of small gradients.
ADAMW = optax.adamw(optax.cosine_decay_schedule(0.01, 4), eps=1e-3, weight_decay=0.5)


def own_loss(model):
    return lambda p, b, key: (jnp.mean(MODELS[model](p, p["table"][b["inputs"]]) ** 2), {})


def compare_with_after(model, tx=ADAMW, exchange=EXACT, num_layers=3, **options):
    problem = own_loss(model), own_params(num_layers)
    after, inside = (state_after(3, tx, exchange, x, problem, **options) for x in (False, True))
    compare((inside.params, inside.opt_state), (after.params, after.opt_state))


@pytest.mark.parametrize(
    ("model", "options"),
    [
        ("one stack", {}),
        slow("two stacks", {}),
        slow("no gradient", {}),
        slow("in a loop", {}),
        slow("twice", {}),
        slow("rewritten", {}),
        slow("one stack", {"tx": optax.chain(mean_gradients("data"), ADAMW)}),
        slow("also outside", {}),
        slow("one stack", {"num_layers": 1}),
        slow("one stack", {"workers": 1, "exchange": INT8}),
        slow("one stack", {"skip_not_finite": True}),
        slow("two stacks", {"tx": optax.lamb(0.01, eps=1e-3)}),
        slow("one stack", {"tx": optax.inject_hyperparams(optax.sgd)(0.1, momentum=0.9)}),
        slow("one stack", {"tx": optax.stateless_with_tree_map(lambda g, _: g / g.size)}),
        slow("one stack", {"tx": optax.stateless_with_tree_map(lambda g, _: -0.1 * g[::-1])}),
        slow("one stack", {"tx": optax.apply_if_finite(optax.adafactor(0.01), 3)}),
        slow("one stack", {"optimizer_memory": "pinned_host", "diagnostics": True}),
        slow("two stacks", {"frozen": "^gates$"}),
        slow("one stack", {"tx": optax.chain(ADAMW, average_params("data", every=2))}),
    ],
)
def test_a_model_of_ones_own(model, options):
    compare_with_after(model, **options)


@pytest.mark.slow
def test_layers_of_whole_blocks_are_rounded_as_after_the_pass():
    """Not so in two phases, where the worker that sums an element depends on the message."""
    exchange = mean_gradients("data", error_feedback(int8(block=32)), "all_gather")
    problem = own_loss("two stacks"), own_params(num_layers=4, width=64)
    after, inside = (state_after(1, optax.sgd(1.0), exchange, x, problem) for x in (False, True))
    for name in ("first", "second"):
        # The last bit of a gradient may differ, and decides if it lies halfway between two codes.
        assert np.isclose(inside.params[name], after.params[name], 0, 1e-6).mean() > 0.99


@pytest.mark.slow
@pytest.mark.parametrize(
    ("model", "options"), [("one stack", {"mapping": "shard_map"}), ("printing", {})]
)
def test_an_exchange_after_the_pass_warns(model, options):
    with pytest.warns(UserWarning, match="after the backward pass"):
        compare_with_after(model, **options)


@pytest.mark.slow
@pytest.mark.parametrize("exchange", [EXACT, INT8], ids=["exact", "int8"])
def test_the_same_bytes_are_sent_and_gradients_are_not_stored(exchange):
    mesh = make_mesh({"data": 2}, devices=jax.devices()[:2])
    params, batch = own_params(num_layers=32, width=256), {"inputs": TOKENS[:2, :1]}

    def measure(in_backward):
        init, step = build(own_loss("two stacks"), ADAMW, exchange, in_backward)
        compiled = step.lower(init.abstract(params), batch).compile()
        sent = sum(c.sent_bytes * c.count for c in collectives(compiled, mesh))
        return sent, compiled.memory_analysis().temp_size_in_bytes / (2 * params["first"].nbytes)

    (sent_after, copies_after), (sent, copies) = measure(False), measure(True)
    assert sent == pytest.approx(sent_after, rel=0.01)  # messages are padded
    assert copies_after > 1
    assert copies < 0.25


@pytest.mark.filterwarnings("ignore:.*average_params exchanges weights")
def test_what_cannot_go_into_the_backward_pass():
    loss_fn, params = own_loss("one stack"), own_params()
    mesh = make_mesh({"data": 8})
    exact = mean_gradients("data")

    def make(exchange=exact, **options):
        return make_step(loss_fn, optax.sgd(0.1), mesh, in_backward=exchange, **options)

    with pytest.raises(ValueError, match="the result of mean_gradients"):
        make(exchange=int8())
    with pytest.raises(ValueError, match="in_backward does not work with accumulate"):
        make(accumulate=2)
    for other in (mean_gradients("data", power_sgd(1)), average_params("data", every=2)):
        with pytest.raises(ValueError, match=r"a reducer|before the optimizer"):
            make(exchange=other)[0].abstract(params)
    init, step = build(lambda p, b, key: (p.sum(), {}), ADAMW, exact, True)
    with pytest.raises(ValueError, match="does not scan over layers"):
        step.lower(init.abstract(np.ones(2, "f4")), BATCH)
