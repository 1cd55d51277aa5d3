"""The decoder with a sharded sequence has the loss, gradients and training step of one device."""

import dataclasses
import functools

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

from jdml.models import Transformer, TransformerConfig, next_token_loss
from jdml.models.attention import zigzag
from jdml.sharding import no_mesh, presets
from jdml.train import with_count

CONFIG = TransformerConfig(
    vocab_size=24, num_layers=2, embed_dim=16, num_heads=4, num_kv_heads=2, head_dim=6,
    mlp_dim=20, max_seq_len=64, flatten_tokens=False,
)  # fmt: skip
RULES = presets.tensor().replace(seq="seq")
SEQ = 16


@functools.cache
def model_of(**changes):
    config = dataclasses.replace(CONFIG, **changes)
    return nnx.split(nnx.eval_shape(lambda: Transformer(config, rngs=nnx.Rngs(0))))


@functools.cache
def params_of(positions):
    config = dataclasses.replace(CONFIG, positions=positions)
    state = jax.jit(lambda: nnx.state(Transformer(config, rngs=nnx.Rngs(0))))()
    return jax.device_get(nnx.to_pure_dict(state))


@pytest.fixture(scope="module")
def tokens():
    return np.asarray(jax.random.randint(jax.random.key(5), (4, SEQ + 1), 0, CONFIG.vocab_size))


def batch_of(tokens, size=1):
    inputs, targets = (zigzag(x, size) for x in (tokens[:, :-1], tokens[:, 1:]))
    # The masked share differs between workers, so a mask in the wrong order would change the
    # result.
    mask = zigzag(np.arange(tokens[:, 1:].size).reshape(inputs.shape) % 3 > 0, size)
    return {"inputs": inputs, "targets": targets, "mask": mask.astype(np.float32)}


def loss_of(graphdef):
    def loss_fn(params, batch, key):
        model = nnx.merge(graphdef, params)
        loss = next_token_loss(model, batch["inputs"], batch["targets"], batch["mask"])
        return loss, with_count({}, batch["mask"].sum())

    return loss_fn


@functools.cache
def one_device(positions):
    """The loss of the whole batch with full attention, and the parameters after an SGD step."""
    graphdef, _ = model_of(positions=positions)
    tokens = jax.random.randint(jax.random.key(5), (4, SEQ + 1), 0, CONFIG.vocab_size)
    batch = batch_of(np.asarray(tokens))
    params = params_of(positions)

    @jax.jit
    def step(params, batch):
        run = jax.value_and_grad(lambda p, b: loss_of(graphdef)(p, b, None)[0])
        loss, gradients = run(params, batch)
        return loss, jax.tree.map(lambda p, g: p - g, params, gradients)

    with no_mesh():
        return jax.device_get(step(params, batch))


# Both mappings of the loss over the workers, with and without an axis for heads.


@pytest.mark.parametrize(
    ("wrong", "message"),
    [
        ({"attention": "sparse"}, "attention must be one of"),
        ({"seq_order": "spiral"}, "seq_order must be one of"),
        ({"seq_order": "zigzag"}, "needs attention='ring'"),
        ({"attention": "ring", "flatten_tokens": True}, "set flatten_tokens=False"),
        ({"attention_block": 0}, "attention_block"),
    ],
)
def test_configurations_that_cannot_be(wrong, message):
    with pytest.raises(ValueError, match=message):
        dataclasses.replace(CONFIG, **wrong)


@pytest.mark.slow
def test_decoding_takes_the_order_of_the_text(tokens):
    """The cache is not in zig-zag order, and neither is a sequence on one device."""
    with no_mesh():
        model = nnx.merge(model_of(attention="ring", seq_order="zigzag")[0], params_of("rotary"))
        full = nnx.merge(model_of()[0], params_of("rotary"))

        @jax.jit
        def run(tokens):
            last, _ = model.decode(tokens, model.init_cache(*tokens.shape))
            return last, model(tokens)[:, -1], full(tokens)[:, -1]

        decoded, ring, wanted = run(jnp.asarray(tokens))
    np.testing.assert_allclose(ring, wanted, rtol=1e-4, atol=1e-5)
    np.testing.assert_allclose(decoded, wanted, rtol=1e-4, atol=1e-5)
