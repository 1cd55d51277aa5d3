"""How far the gradients of SmolLM2-135M in bfloat16 and in float8 are from those in float32.

    python -m benchmarks.memory.float8_gradients

The text is Python's built-in documentation. This needs the extra ``pretrained``.
"""

from pydoc_data.topics import topics

import jax
import numpy as np
import optax
import tyro
from flax import nnx

from benchmarks.memory.models import cross_entropy
from benchmarks.memory.precision import batch_of
from jdml.models import load_pretrained, load_tokenizer
from jdml.rewrite import mixed_precision
from jdml.sharding import make_mesh, presets, use_rules

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"


def main(num_batches: int = 4, rows: int = 4) -> None:
    """Prints |gradient − exact| / |exact| over all weights, for batches of ``rows`` × 64 tokens."""
    words = " ".join(topics.values()).split()
    text = np.array(load_tokenizer(MODEL).encode(" ".join(words[:20_000])))
    mesh, rules = make_mesh({"data": -1}), presets.data_parallel()
    graphdef, weights = nnx.split(load_pretrained(MODEL, mesh, rules, dtype="float32"))

    def loss_fn(weights: nnx.State, batch: dict[str, jax.Array]) -> jax.Array:
        return cross_entropy(nnx.merge(graphdef, weights), batch)

    exact_gradient = jax.jit(jax.grad(loss_fn))
    for precision in ("bfloat16", "float8"):
        gradient = jax.jit(jax.grad(mixed_precision(loss_fn, precision)))
        for seed in range(num_batches):
            batch = batch_of(text, rows, seed)
            with use_rules(mesh, rules):
                exact = exact_gradient(weights, batch)
                error = optax.tree.sub(gradient(weights, batch), exact)
            share = optax.tree.norm(error) / optax.tree.norm(exact)
            print(f"{precision}, batch {seed}: {share:.1%}", flush=True)


if __name__ == "__main__":
    tyro.cli(main)
