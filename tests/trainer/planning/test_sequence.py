"""``mesh={"seq": n}`` divides the work of an unchanged model, and gives one device's result."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from rich.console import Console

import jdml
from jdml.aggregate import mean_gradients
from jdml.communicate import codecs
from jdml.compiler.gradient_passes.auto_sharding.traffic import total_bytes
from jdml.sharding import collectives, jit_step
from jdml.sharding.programs.flops import program_flops
from tests.support.random_weights import normal
from tests.support.sharded import assert_split, assert_trainer_split, verify_split
from tests.trainer import sequences
from tests.trainer.sequences import language_model, logits_of, next_token_loss, tokens_of

# The weights are below 1, where float32 rounds by 3e-8; the gradients are about 1e-3.
assert_close = functools.partial(np.testing.assert_allclose, rtol=1e-5, atol=1e-6)


@pytest.fixture(autouse=True)
def short_sequences_fused(monkeypatch):
    monkeypatch.setattr("jdml.compiler.planning.attention.MIN_LENGTH", 0)


def make(model, loss_fn, batch, mesh, has_workers=False, **options):
    optimizer = optax.chain(*[mean_gradients("data")] * has_workers, optax.sgd(1.0))
    quiet = Console(quiet=True)
    return jdml.Trainer(model, loss_fn, optimizer, batch, mesh=mesh, console=quiet, **options)


def decoder(attend, rows=2, length=32, **shape):
    return language_model(length, **shape), next_token_loss(attend), tokens_of(rows, length)


def assert_as_on_one_device(trainer, model, loss_fn, batch):
    """Compares a step; returns a device's operations, as a multiple of its share."""
    alone = jax.jit(jax.value_and_grad(loss_fn)).lower(model, batch).compile()
    loss, gradients = alone(model, batch)
    assert_close(trainer.step(batch)["loss"], loss)
    jax.tree.map(assert_close, trainer.model, jax.tree.map(np.subtract, model, gradients))
    assert_trainer_split(trainer)
    return program_flops(trainer.lower().compile()) * trainer.mesh.size / program_flops(alone)


def convolutions_and_a_recurrence():
    """Images become patches, which attend, and then pass through a scan and a causal filter."""

    def loss_fn(model, images):
        convolve = jax.lax.conv_general_dilated
        x = convolve(images, model["patches"], (2, 2), "SAME")
        x = x.reshape(len(x), 16, -1).swapaxes(1, 2)
        heads = x.reshape(*x.shape[:2], 4, 4)
        x += sequences.called(heads, heads, heads, None).reshape(x.shape)
        _, x = jax.lax.scan(lambda h, x: (jnp.tanh(0.5 * h + x),) * 2, x[:, 0], x.swapaxes(0, 1))
        return jnp.mean(convolve(x.transpose(1, 2, 0), model["filter"], (1,), [(2, 0)]) ** 2)

    model = {"patches": 0.1 * normal(0, (16, 3, 3, 3)), "filter": 0.1 * normal(1, (4, 16, 3))}
    return model, loss_fn, np.asarray(normal(2, (2, 3, 16, 16)))


# The task, the Trainer's arguments, and the operations that recomputation or padding add.
CASES = {
    "one row, grouped queries": (
        lambda: decoder(sequences.recognized, rows=1, heads=8, kv_heads=2),
        {"mesh": {"seq": 8}},
        0.0,
    ),
    "repeated keys, more devices than key heads": (
        lambda: decoder(sequences.repeated, rows=1, heads=24, kv_heads=3),
        {"mesh": {"seq": 4}},
        0.0,
    ),
    "repeated keys, model": (
        lambda: decoder(sequences.repeated, heads=8, kv_heads=2),
        {"mesh": {"seq": 4, "model": 2}},
        0.0,
    ),
    "tiled keys, workers": (
        lambda: decoder(sequences.tiled_and_biased, rows=4, heads=6, kv_heads=2),
        {"mesh": {"seq": 4, "data": 2}, "has_workers": True},
        1.0,  # The loop for fully masked queries counts as if it ran.
    ),
    "packed, fsdp, model, remat": (
        lambda: decoder(sequences.packed, rows=4, layers=2),
        {"mesh": {"seq": 2, "fsdp": 2, "model": 2}, "remat": "full"},
        1 / 3,
    ),
    "three heads, workers": (
        lambda: decoder(sequences.masked_by_head, heads=3, kv_heads=3),
        {"mesh": {"seq": 4, "data": 2}, "has_workers": True},
        1 / 3,
    ),
    "eleven keys, accumulation": (
        lambda: decoder(sequences.fewer_keys, rows=8, heads=6, kv_heads=2),
        {"mesh": {"seq": 2, "data": 2, "model": 2}, "accumulate": 2},
        0.0,
    ),
    "bias and dropout": (lambda: decoder(sequences.in_strips, length=512), {"mesh": {"seq": 4}}, 0),
    "convolutions": (convolutions_and_a_recurrence, {"mesh": {"seq": 4, "data": 2}}, 0.0),
}


@pytest.mark.quick("one row*")
@pytest.mark.parametrize("case", CASES)
def test_a_step_is_that_of_one_device_with_its_share_of_the_work(case, small_weights_sharded):
    create, options, added = CASES[case]
    task = create()
    # Fused attention computes its scores once more than the plain one, which adds below a tenth.
    trainer = make(*task, **options)
    assert assert_as_on_one_device(trainer, *task) < 1.1 + added
    assert_split(trainer.model, "seq")


@pytest.mark.slow
def test_a_custom_step_shards_its_state_over_fsdp_and_seq(small_weights_sharded):
    model, loss_fn, tokens = decoder(sequences.recognized, length=64)
    tx = optax.sgd(1.0, momentum=0.9)

    @jdml.jit(mesh={"fsdp": 2, "seq": 4})
    def step(model, state, tokens):
        updates, state = tx.update(jdml.value_and_grad(loss_fn)(model, tokens)[1], state)
        return optax.apply_updates(model, updates), state

    trained, state = step(model, tx.init(model), tokens)
    jax.tree.map(assert_close, state[0].trace, jax.jit(jax.grad(loss_fn))(model, tokens))
    assert {x.size / x.addressable_data(0).size for x in jax.tree.leaves((trained, state))} == {8}


@pytest.mark.slow
def test_fsdps_codec_sends_weights_that_seq_shards_too(monkeypatch):
    monkeypatch.setattr("jdml.compiler.planning.fsdp_exchange.MIN_SIZE", 64)
    model, loss_fn, tokens = decoder(sequences.called, rows=8, length=64)
    trainer = make(model, loss_fn, tokens, {"fsdp": 2, "seq": 4}, fsdp_codec=codecs.int8())
    trainer.step(tokens)
    up, gradients = trainer.model["layers"][0]["up"], jax.jit(jax.grad(loss_fn))(model, tokens)
    assert_split(up, "fsdp", "seq")
    exact = gradients["layers"][0]["up"]
    error = np.linalg.norm(model["layers"][0]["up"] - up - exact) / np.linalg.norm(exact)
    assert 1e-3 < error < 0.03  # Each of several roundings to 8 bits errs by about 0.5 %.


@pytest.mark.slow
def test_shifted_and_flattened_logits_are_not_gathered():
    def loss_fn(model, tokens):
        logits = logits_of(model, tokens, sequences.called)[:, :-1]
        logits = logits.reshape(-1, sequences.VOCABULARY)
        return optax.softmax_cross_entropy_with_integer_labels(logits, tokens[:, 1:].ravel()).mean()

    task = language_model(32), loss_fn, tokens_of(4, 31)
    trainer = make(*task, {"seq": 4})
    assert_as_on_one_device(trainer, *task)
    listed = collectives(trainer.lower().compile(), trainer.mesh)
    logits_of_a_row = 32 * sequences.VOCABULARY * 4
    assert total_bytes(x for x in listed if x.kind == "all-gather") < logits_of_a_row


@pytest.mark.slow
def test_it_evaluates_predicts_and_verifies_with_other_rows_and_lengths():
    model, loss_fn, tokens = decoder(sequences.recognized, rows=4)
    trainer = make(model, loss_fn, tokens, {"seq": 4, "data": 2})
    assert "'seq' splits dim 1 of the batch's int32[4, 33]" in str(trainer.explain())
    assert_close(trainer.evaluate(tokens[:3])["loss"], jax.jit(loss_fn)(model, tokens[:3]))
    logits = functools.partial(logits_of, attend=sequences.recognized)
    assert_close(trainer.predict(tokens[:, :21], logits), jax.jit(logits)(model, tokens[:, :21]))
    assert verify_split(trainer, tokens, tolerance=1e-4)


def test_jit_step_splits_the_positions_too():
    model, loss_fn, tokens = decoder(sequences.called)
    step = jit_step(jax.grad(loss_fn), jdml.make_mesh({"data": 2, "seq": 4}))
    assert "stablehlo.all_to_all" in step.lower(model, tokens).as_text()


def beside_ours(q, k, v, tokens):
    return sequences.called(q, k, v, tokens) + sequences.dropped_by_flax(q, k, v, tokens)


def squared(q, k, v, tokens):
    scores = jnp.square(jnp.einsum("bthd,bshd->bhts", q, k))
    return jnp.einsum("bhts,bshd->bthd", jax.nn.softmax(scores), v)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("attend", "length", "options"),
    [
        (sequences.dropped_by_flax, 32, {}),
        (beside_ours, 32, {}),
        (squared, 32, {}),
        (lambda q, k, v, tokens: q * k * v, 32, {}),
        (sequences.called, 31, {}),
        (sequences.recognized, 31, {}),
        (sequences.recognized, 32, {"fuse_attention": False}),
    ],
)
def test_any_attention_and_any_length_are_split(attend, length, options):
    task = decoder(attend, length=length)
    assert assert_as_on_one_device(make(*task, {"seq": 4}, **options), *task) < 1.15


def test_a_step_without_constraints_is_refused():
    with pytest.raises(ValueError, match=r"seq=4 is to split .* constrain_activations=False"):
        make(*decoder(sequences.called), {"seq": 4}, constrain_activations=False).lower()
