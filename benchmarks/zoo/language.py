"""Transformers over tokens."""

import jax
import jax.numpy as jnp

from benchmarks.zoo import layers
from benchmarks.zoo.layers import cross_entropy, norm
from benchmarks.zoo.model import Data, Model, Pin, assemble, weight
from jdml._typing import PyTree


def gpt_loop(large: bool = False, samples: int = 32) -> Model:
    """A Python loop over layers, each with one kernel for queries, keys and values, as in GPT-2."""
    width, length, vocabulary, heads = (768, 1024, 50304, 12) if large else (128, 32, 512, 4)
    layer = {
        "qkv": weight((width, 3 * width), "fsdp", "model"),
        "out": weight((width, width), "model", "fsdp"),
        "mlp": layers.mlp_weights(width),
    }
    weights = {
        "embed": layers.table_weights(vocabulary, width),
        "positions": weight((length, width), None, "fsdp"),
        "layers": [layer] * 2,
    }

    def loss(w: PyTree, tokens: jax.Array, pin: Pin) -> jax.Array:
        x = pin(w["embed"][tokens[:, :-1]] + w["positions"], "fsdp")
        for one in w["layers"]:
            qkv = pin(norm(x) @ one["qkv"], "fsdp", None, "model")
            parts = jnp.unstack(qkv.reshape(len(x), length, 3, heads, -1), axis=2)
            parts = [pin(part, "fsdp", None, "model") for part in parts]
            attended = jax.nn.dot_product_attention(*parts, is_causal=True)
            x += pin(attended.reshape(x.shape) @ one["out"], "fsdp")
            x += layers.mlp(one["mlp"], norm(x), pin)
        return cross_entropy(pin(norm(x) @ w["embed"].T, "fsdp", None, "model"), tokens[:, 1:])

    return assemble(loss, weights, Data((samples, length + 1), vocabulary), large)


def gpt_scan(large: bool = False, samples: int = 32) -> Model:
    """A scan over recomputed layers, and a head of its own."""
    width, length, vocabulary, depth = (2048, 1024, 32000, 12) if large else (128, 32, 512, 3)
    weights = {
        "embed": layers.table_weights(vocabulary, width),
        "layers": layers.scanned_weights(width, depth),
        "head": weight((width, vocabulary), "fsdp", "model"),
    }

    def loss(w: PyTree, tokens: jax.Array, pin: Pin) -> jax.Array:
        x = layers.scanned(w["layers"], w["embed"][tokens[:, :-1]], pin, is_causal=True)
        return cross_entropy(pin(norm(x) @ w["head"], "fsdp", None, "model"), tokens[:, 1:])

    return assemble(loss, weights, Data((samples, length + 1), vocabulary), large)


def tied_vocabulary(large: bool = False, samples: int = 32, num_kv_heads: int = 4) -> Model:
    """One layer with grouped queries and a gated MLP, under a large tied table, as in Gemma."""
    width, length, vocabulary, size = (2560, 1024, 262144, 320) if large else (128, 32, 4096, 16)
    columns, rows = ("fsdp", "model"), ("model", "fsdp")
    weights = {
        "embed": layers.table_weights(vocabulary, width),
        "query": weight((width, width), *columns),
        "key": weight((width, num_kv_heads * size), *columns),
        "value": weight((width, num_kv_heads * size), *columns),
        "out": weight((width, width), *rows),
        "gate": weight((width, 4 * width), *columns),
        "up": weight((width, 4 * width), *columns),
        "down": weight((4 * width, width), *rows),
    }

    def loss(w: PyTree, tokens: jax.Array, pin: Pin) -> jax.Array:
        def project(x: jax.Array, *names: str) -> list[jax.Array]:
            return [pin(x @ w[name], "fsdp", None, "model") for name in names]

        x = pin(w["embed"][tokens[:, :-1]], "fsdp")
        parts = project(norm(x), "query", "key", "value")
        heads = [part.reshape(len(x), length, -1, size) for part in parts]
        attended = jax.nn.dot_product_attention(*heads, is_causal=True)
        x += pin(attended.reshape(x.shape) @ w["out"], "fsdp")
        gate, up = project(norm(x), "gate", "up")
        x += pin((jax.nn.silu(gate) * up) @ w["down"], "fsdp")
        return cross_entropy(pin(norm(x) @ w["embed"].T, "fsdp", None, "model"), tokens[:, 1:])

    return assemble(loss, weights, Data((samples, length + 1), vocabulary), large)


def encoder_decoder(large: bool = False, samples: int = 32) -> Model:
    """Speech to text, with a tied vocabulary of an odd size, as in Whisper."""
    width, frames, length, vocabulary = (1024, 1500, 448, 51865) if large else (128, 48, 32, 1021)
    weights = {
        "input": weight((80, width)),
        "encoder": layers.block_weights(width),
        "embed": layers.table_weights(vocabulary, width),
        "cross": layers.attention_weights(width),
        "decoder": layers.block_weights(width),
    }

    def loss(w: PyTree, batch: PyTree, pin: Pin) -> jax.Array:
        encoded = layers.block(w["encoder"], pin(batch["audio"] @ w["input"], "fsdp"), pin)
        x = pin(w["embed"][batch["text"][:, :-1]], "fsdp")
        x += layers.attention(w["cross"], norm(x), encoded, pin)
        x = layers.block(w["decoder"], x, pin, is_causal=True)
        return cross_entropy(pin(norm(x) @ w["embed"].T, "fsdp"), batch["text"][:, 1:])

    data = {"audio": Data((samples, frames, 80)), "text": Data((samples, length + 1), vocabulary)}
    return assemble(loss, weights, data, large)


def joined_batches(large: bool = False, samples: int = 32) -> Model:
    """A reward model that runs chosen and rejected answers as one batch."""
    width, length, vocabulary, depth = (1024, 1024, 32000, 12) if large else (128, 32, 512, 2)
    weights = {
        "embed": layers.table_weights(vocabulary, width),
        "layers": layers.scanned_weights(width, depth),
        "score": weight((width, 1)),
    }

    def loss(w: PyTree, batch: PyTree, pin: Pin) -> jax.Array:
        tokens = pin(jnp.concatenate([batch["chosen"], batch["rejected"]]), "fsdp")
        x = layers.scanned(w["layers"], w["embed"][tokens], pin, is_causal=True)
        chosen, rejected = jnp.split(pin(norm(x).mean(1) @ w["score"], "fsdp"), 2)
        return -jnp.mean(jax.nn.log_sigmoid(chosen - rejected))

    data = dict.fromkeys(("chosen", "rejected"), Data((samples, length), vocabulary))
    return assemble(loss, weights, data, large)


def packed_documents(large: bool = False, samples: int = 32) -> Model:
    """A decoder that builds one mask from the batch: causal, by document, and without padding.

    Its first layer has a window too, and the others are scanned.
    """
    width, length, vocabulary, depth = (2048, 1024, 32000, 11) if large else (128, 32, 512, 2)
    weights = {
        "embed": layers.table_weights(vocabulary, width),
        "local": layers.block_weights(width),
        "layers": layers.scanned_weights(width, depth),
    }

    def loss(w: PyTree, batch: PyTree, pin: Pin) -> jax.Array:
        tokens, documents = batch["tokens"], batch["documents"][:, None, None]  # 0 is padding
        mask = jnp.tri(length, dtype=bool) & (documents.mT == documents) & (documents != 0)
        x = pin(w["embed"][tokens[:, :-1]], "fsdp")
        x = layers.block(w["local"], x, pin, mask=jnp.triu(mask, -length // 4))
        x = layers.scanned(w["layers"], x, pin, mask=mask)
        return cross_entropy(pin(norm(x) @ w["embed"].T, "fsdp", None, "model"), tokens[:, 1:])

    data = {
        "tokens": Data((samples, length + 1), vocabulary),
        "documents": Data((samples, length), 4),
    }
    return assemble(loss, weights, data, large)
