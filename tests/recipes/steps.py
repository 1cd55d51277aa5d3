"""The lowered steps of both recipes for any devices, from options alone."""

import dataclasses
from pathlib import Path

import jax
import jax.numpy as jnp
import optax
from flax import nnx

from jdml.cli.train import with_model
from jdml.models import Transformer, TransformerConfig, add_lora
from jdml.models.pretrained.quantized_shapes import abstract_decoder
from jdml.recipes.finetune import FinetuneOptions
from jdml.recipes.finetune.defaults import model_changes
from jdml.recipes.layout import LayoutOptions
from jdml.recipes.layout.layout import choose_layout
from jdml.recipes.methods import build_optimizer
from jdml.recipes.options import parse
from jdml.recipes.preflight.memory import lower_step
from jdml.recipes.pretrain import PretrainOptions
from jdml.sharding import bytes_per_axis, collectives
from jdml.train import all_but

CONFIGS = Path(__file__).parents[2] / "configs"
SMOLLM2 = TransformerConfig(
    vocab_size=49_152, num_layers=30, embed_dim=576, num_heads=9, num_kv_heads=3, head_dim=64,
    mlp_dim=1536, tie_embeddings=True, max_seq_len=8192,
)  # fmt: skip
"""The shape of the default model of fine-tuning, SmolLM2-135M."""


def options_in(name):
    """The options of a file in configs/, with the command line of its first comment."""
    path = CONFIGS / f"{name}.yaml"
    _, _, command, _, named, *words = path.read_text("utf-8").splitlines()[0].split()
    assert named == f"configs/{path.name}"
    words = ["--config", str(path), *(word.replace("gs://", "") for word in words)]
    if command == "finetune":
        return parse(FinetuneOptions, words)
    return parse(PretrainOptions, words, amend=with_model)


def train_step(options, devices):
    """``(lowered, state, mesh)``."""
    layout = choose_layout(options, options.model, options.batch, options.seq_len, devices=devices)
    shape = dataclasses.replace(options.model, **layout.changes)
    batch = dict.fromkeys(("inputs", "targets"), _rows(options, options.seq_len))
    return _lowered(options, layout, lambda: Transformer(shape, rngs=nnx.Rngs(0)), batch)


def finetune_step(options, shape, devices):
    """``(lowered, state, mesh)``, for adapters and conversations."""
    shape = dataclasses.replace(shape, **model_changes(options, devices[0].platform))
    kept = {"adapters": options.rank, "frozen_dtype": options.frozen_dtype}
    layout = choose_layout(options, shape, options.batch, options.seq_len, devices=devices, **kept)
    shape = dataclasses.replace(shape, **layout.changes)
    base = abstract_decoder(shape, layout.mesh, layout.rules, options.frozen_dtype)
    graphdef, shapes = nnx.split(base)

    def make():
        zeros = jax.tree.map(lambda x: jnp.zeros(x.shape, x.dtype), shapes)
        return add_lora(nnx.merge(graphdef, zeros), options.rank, targets=options.targets)

    counted = options.seq_len // 2  # only the answers have a loss
    batch = dict.fromkeys(("inputs", "segment_ids"), _rows(options, options.seq_len))
    batch |= dict.fromkeys(("targets", "places"), _rows(options, counted))
    batch["weights"] = _rows(options, counted, jnp.float32)
    return _lowered(options, layout, make, batch, all_but("/lora/"))


def fsdp_step(shape, codec, devices, seq_len=128):
    """``(lowered, mesh)`` of AdamW with FSDP over all devices, which have two rows each."""
    options = parse(LayoutOptions, ["--mesh.fsdp", str(len(devices)), "--fsdp-codec", codec])
    rows = jax.ShapeDtypeStruct((2 * len(devices), seq_len), jnp.int32)
    layout = choose_layout(options, shape, *rows.shape, devices=devices)
    make = lambda: Transformer(shape, rngs=nnx.Rngs(0))  # noqa: E731
    batch = dict.fromkeys(("inputs", "targets"), rows)
    return lower_step(layout, make, optax.adamw(1e-3), batch)[0], layout.mesh


def sent_over_fsdp(compiled, mesh):
    sent = bytes_per_axis(collectives(compiled, mesh))
    return sum(size for axes, size in sent.items() if "fsdp" in axes)


def memory_of(compiled):
    sizes = compiled.memory_analysis()
    return sizes.argument_size_in_bytes + sizes.temp_size_in_bytes


def _rows(options, length, dtype=jnp.int32):
    return jax.ShapeDtypeStruct((options.batch, length), dtype)


def _lowered(options, layout, make, batch, frozen=None):
    tx = build_optimizer(options, options.steps, layout.workers, layout.num_workers)
    return *lower_step(layout, make, tx, batch, frozen=frozen), layout.mesh
