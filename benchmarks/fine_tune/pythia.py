"""Pythia (GPT-NeoX) as a JAX function of its published tensors; ``jdml.models`` lacks the family.

Reference: Biderman et al., "Pythia", 2023.
"""

import json
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from safetensors.numpy import load_file


def load(folder: Path) -> tuple[dict[str, Any], dict[str, np.ndarray]]:
    """The configuration, and the weights in f32."""
    tensors = load_file(folder / "model.safetensors")
    weights = {name: x.astype(np.float32) for name, x in tensors.items()}
    return json.loads((folder / "config.json").read_text()), weights


def loss(config: dict[str, Any], weights: dict[str, jax.Array], rows: jax.Array) -> jax.Array:
    """Mean cross-entropy of the next tokens of ``rows``, int [batch, seq + 1]."""
    return token_losses(config, weights, rows).mean()


def token_losses(
    config: dict[str, Any], weights: dict[str, jax.Array], rows: jax.Array
) -> jax.Array:
    """The terms of :func:`loss`. A layer with ``lora_a`` and ``lora_b`` has LoRA of scale 2."""

    def linear(name: str, x: jax.Array) -> jax.Array:
        y = x @ weights[f"{name}.weight"].T + weights[f"{name}.bias"]
        if f"{name}.lora_a" in weights:
            y += 2 * (x @ weights[f"{name}.lora_a"]) @ weights[f"{name}.lora_b"]
        return y

    def norm(name: str, x: jax.Array) -> jax.Array:
        x = jax.nn.standardize(x, epsilon=config["layer_norm_eps"], algorithm="stable")
        return x * weights[f"{name}.weight"] + weights[f"{name}.bias"]

    def attention(name: str, x: jax.Array) -> jax.Array:
        heads = linear(f"{name}.query_key_value", x)
        heads = heads.reshape(len(rows), -1, config["num_attention_heads"], 3 * head_dim)
        q, k, v = jnp.split(heads, 3, axis=-1)
        mixed = jax.nn.dot_product_attention(rotate(q), rotate(k), v, is_causal=True)
        return linear(f"{name}.dense", mixed.reshape(x.shape))

    def rotate(x: jax.Array) -> jax.Array:
        half = int(head_dim * config["rotary_pct"]) // 2
        speeds = config["rotary_emb_base"] ** (-np.arange(half) / half)
        angles = np.float32(np.arange(x.shape[1])[:, None, None] * speeds)
        a, b, rest = jnp.split(x, [half, 2 * half], axis=-1)
        cos, sin = np.cos(angles), np.sin(angles)
        return jnp.concatenate([a * cos - b * sin, b * cos + a * sin, rest], axis=-1)

    head_dim = config["hidden_size"] // config["num_attention_heads"]
    x = weights["gpt_neox.embed_in.weight"][rows[:, :-1].ravel()]
    for number in range(config["num_hidden_layers"]):
        layer = f"gpt_neox.layers.{number}"
        wide = linear(f"{layer}.mlp.dense_h_to_4h", norm(f"{layer}.post_attention_layernorm", x))
        mlp = linear(f"{layer}.mlp.dense_4h_to_h", jax.nn.gelu(wide, approximate=False))
        x = x + mlp + attention(f"{layer}.attention", norm(f"{layer}.input_layernorm", x))
    logits = norm("gpt_neox.final_layer_norm", x) @ weights["embed_out.weight"].T
    return optax.softmax_cross_entropy_with_integer_labels(logits, rows[:, 1:].ravel())
