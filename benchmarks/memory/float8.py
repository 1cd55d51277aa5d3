"""The validation loss of three models with ``precision="float8"`` and with ``"bfloat16"``.

    python -m benchmarks.memory.float8

All learn Python's standard library on a CPU, which emulates fp8, so the runs are short. A Llama of
two layers and a recurrent network start from scratch, on bytes. The published DistilGPT-2 is
fine-tuned with frozen embeddings; it needs the extra ``pretrained``.
"""

import sysconfig
from collections.abc import Callable
from pathlib import Path
from typing import Any, Literal, NamedTuple, get_args

import jax
import jax.numpy as jnp
import numpy as np
import optax
import tyro
from flax import nnx
from rich.console import Console

import jdml
from benchmarks.memory.models import Llama, LlamaShape, cross_entropy
from benchmarks.memory.precision import batch_of

Name = Literal["llama", "recurrent", "distilgpt2"]
PUBLISHED = "distilbert/distilgpt2"


class Recurrent(nnx.Module):
    """A language model with one GRU layer."""

    def __init__(self, width: int = 128) -> None:
        rngs = nnx.Rngs(0)
        self.embed = nnx.Embed(256, width, rngs=rngs)
        self.cell = nnx.GRUCell(width, width, rngs=rngs)
        self.head = nnx.Linear(width, 256, rngs=rngs)

    def __call__(self, tokens: jax.Array) -> jax.Array:
        x = self.embed(tokens).swapaxes(0, 1)
        _, x = jax.lax.scan(lambda state, x: self.cell(state, x), jnp.zeros(x.shape[1:]), x)
        return self.head(x.swapaxes(0, 1))


def gpt2_loss(weights: dict[str, Any], batch: dict[str, Any]) -> jax.Array:
    """The loss of DistilGPT-2, given the tensors of its published file."""

    def linear(name: str, x: jax.Array) -> jax.Array:
        return x @ weights[f"{name}.weight"] + weights[f"{name}.bias"]

    def norm(name: str, x: jax.Array) -> jax.Array:
        return jax.nn.standardize(x) * weights[f"{name}.weight"] + weights[f"{name}.bias"]

    def model(tokens: jax.Array) -> jax.Array:
        x = weights["wte.weight"][tokens] + weights["wpe.weight"][: tokens.shape[1]]
        for layer in (f"h.{index}" for index in range(6)):
            projected = linear(f"{layer}.attn.c_attn", norm(f"{layer}.ln_1", x))
            query, key, value = jnp.split(projected.reshape(*tokens.shape, -1, 64), 3, axis=2)
            attended = jax.nn.dot_product_attention(query, key, value, is_causal=True)
            x += linear(f"{layer}.attn.c_proj", attended.reshape(x.shape))
            hidden = jax.nn.gelu(linear(f"{layer}.mlp.c_fc", norm(f"{layer}.ln_2", x)))
            x += linear(f"{layer}.mlp.c_proj", hidden)
        return norm("ln_f", x) @ weights["wte.weight"].T

    return cross_entropy(model, batch)


def load_gpt2() -> dict[str, np.ndarray]:
    from huggingface_hub import hf_hub_download
    from safetensors.numpy import load_file

    tensors = load_file(hf_hub_download(PUBLISHED, "model.safetensors"))
    names = (name for name in tensors if not name.endswith(".attn.bias"))  # the causal masks
    return {name.removeprefix("transformer."): tensors[name] for name in names}


def encode_for_gpt2(text: bytes) -> np.ndarray:
    from tokenizers import Tokenizer

    # Indentation would be most of the tokens.
    words = " ".join(text.decode().split()[:100_000])
    return np.array(Tokenizer.from_pretrained(PUBLISHED).encode(words).ids)


class Case(NamedTuple):
    """A model and its schedule. A step has ``rows`` × 64 tokens."""

    create: Callable[[], Any]
    num_steps: int
    rows: int
    learning_rate: float
    loss_fn: Callable[[Any, Any], jax.Array] = cross_entropy
    encode: Callable[[bytes], np.ndarray] = lambda text: np.frombuffer(text, np.uint8)
    frozen: str | None = None


SHAPE = LlamaShape(128, 256, num_heads=4, num_kv_heads=4, vocabulary=256, dtype="float32")
CASES = {
    "llama": Case(lambda: Llama(2, "scan", SHAPE), 500, 16, 3e-3),
    "recurrent": Case(Recurrent, 500, 16, 1e-2),
    "distilgpt2": Case(load_gpt2, 30, 2, 1e-4, gpt2_loss, encode_for_gpt2, frozen="wte"),
}


def train(case: Case, text: np.ndarray, precision: Any, seed: int) -> jdml.Trainer:
    """Returns the Trainer after all steps. The seed chooses the batches."""
    rate = optax.warmup_cosine_decay_schedule(
        0, case.learning_rate, case.num_steps // 10, case.num_steps
    )
    trainer = jdml.Trainer(
        case.create(),
        case.loss_fn,
        optax.chain(optax.clip_by_global_norm(1.0), optax.adamw(rate)),
        batch_of(text, case.rows, 0),
        precision=precision,
        frozen=case.frozen,
        console=Console(quiet=True),
    )
    for number in range(case.num_steps):
        trainer.step(batch_of(text, case.rows, (seed, number)))
    return trainer


def main(models: tuple[Name, ...] = get_args(Name), seeds: tuple[int, ...] = (0, 1)) -> None:
    """Prints the loss on every tenth file, which is held out, in the precision of the run."""
    files = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))
    parts = files[::10], sorted({*files} - {*files[::10]})
    for name in models:
        case = CASES[name]
        held_out, text = (case.encode(b"".join(map(Path.read_bytes, part))) for part in parts)
        batch = batch_of(held_out, 16 * case.rows, 0)
        print(f"{name}, before training: {nnx.jit(case.loss_fn)(case.create(), batch):.4f}")
        for seed in seeds:
            wide = train(case, text, "bfloat16", seed).evaluate(batch)["loss"]
            narrow = train(case, text, "float8", seed).evaluate(batch)["loss"]
            losses = f"bfloat16 {wide:.4f}, float8 {narrow:.4f} ({narrow / wide - 1:+.2%})"
            print(f"{name}, seed {seed}: {losses}", flush=True)


if __name__ == "__main__":
    tyro.cli(main)
