"""Small models of sequences, each with another way to attend or to treat its positions."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import nnx

from jdml.models.attention import dot_product_attention, flax_attention

WIDTH, HEAD, VOCABULARY = 16, 4, 40


def recognized(q, k, v, tokens):
    return jax.nn.dot_product_attention(q, k, v, is_causal=True)


def repeated(q, k, v, tokens):
    k, v = (x.repeat(q.shape[2] // x.shape[2], 2) for x in (k, v))
    return recognized(q, jnp.tanh(k), v, tokens)


def tiled_and_biased(q, k, v, tokens):
    k, v = (jnp.tile(x, (q.shape[2] // x.shape[2], 1)) for x in (k, v))
    bias = q.mean((2, 3))[:, None, None]
    return nnx.dot_product_attention(q, k, v, bias, mask=tokens[:, None, None] > 9)


def called(q, k, v, tokens):
    return dot_product_attention(q, k, v, is_causal=True)


def packed(q, k, v, tokens):
    return dot_product_attention(q, k, v, is_causal=True, segment_ids=jnp.cumsum(tokens < 4, -1))


def masked_by_head(q, k, v, tokens):
    heads = jnp.arange(q.shape[-2])[:, None, None]
    pairs = tokens[:, None, :, None] + tokens[:, None, None, :]
    return dot_product_attention(q, k, v, mask=(pairs + heads) % 3 > 0)


def fewer_keys(q, k, v, tokens):
    return dot_product_attention(q, k[:, :11], v[:, :11], key_value_seq_lengths=tokens[:, 0] % 12)


def in_strips(q, k, v, tokens):
    bias = 0.1 * tokens[:, None, None, :]
    return flax_attention(q, k, v, bias, dropout_rng=jax.random.key(0), dropout_rate=0.2)


def dropped_by_flax(q, k, v, tokens):
    return nnx.dot_product_attention(q, k, v, dropout_rate=0.1, dropout_rng=jax.random.key(0))


def language_model(length, heads=4, kv_heads=4, layers=1):
    """The weights of a decoder with a tied embedding table and a table of positions."""
    random = np.random.default_rng(0)

    def draw(*shape):
        return random.normal(0, 0.2, shape).astype(np.float32)

    def layer():
        sizes = {"q": heads, "k": kv_heads, "v": kv_heads, "out": heads}
        attention = {name: draw(WIDTH, size, HEAD) for name, size in sizes.items()}
        return attention | {"up": draw(WIDTH, 48), "down": draw(48, WIDTH)}

    tables = {"tokens": draw(VOCABULARY, WIDTH), "positions": draw(length, WIDTH)}
    return tables | {"layers": [layer() for _ in range(layers)]}


def logits_of(model, tokens, attend):
    x = jnp.asarray(model["tokens"])[tokens] + model["positions"][: tokens.shape[-1]]
    for layer in model["layers"]:
        q, k, v = (jnp.tensordot(x, layer[name], 1) for name in "qkv")
        x += jnp.einsum("...hd,whd->...w", attend(q, k, v, tokens), layer["out"])
        x += jnp.tanh(x @ layer["up"]) @ layer["down"]
    return x @ model["tokens"].T


def next_token_loss(attend):
    """The loss for rows of T + 1 tokens. It merges samples and positions, as many losses do."""

    def loss_fn(model, tokens):
        logits = logits_of(model, tokens[:, :-1], attend).reshape(-1, VOCABULARY)
        return optax.softmax_cross_entropy_with_integer_labels(logits, tokens[:, 1:].ravel()).mean()

    return loss_fn


def tokens_of(rows, length):
    return np.random.default_rng(1).integers(VOCABULARY, size=(rows, length + 1), dtype=np.int32)
