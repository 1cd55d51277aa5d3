"""The decoder on a layout: its rules, stages and attention, and a chip's shard of each weight."""

import dataclasses
import functools
import math
from dataclasses import dataclass
from functools import lru_cache
from typing import Any

import jax
from flax import nnx
from jax.sharding import AbstractMesh, AxisType, Mesh

from jdml.models import Transformer, TransformerConfig, pipeline_parts
from jdml.models.transformer.config import DIVIDED
from jdml.partition.pipeline import (
    Pipeline,
    pipeline,
)
from jdml.partition.pipeline.layer_assignment import LayerAssignment, assign_layers
from jdml.plan.decoder.layers import get_kv_rule_overrides
from jdml.plan.layout import Layout, get_pipeline_codecs, parse_schedule
from jdml.sharding import Rules, presets, specs
from jdml.sharding.divisibility import entry_to_axes
from jdml.sharding.paths import leaves_with_paths


@lru_cache(maxsize=512)
def assign_stack_layers(
    config: TransformerConfig, num_stages: int, chunks: int
) -> dict[str, LayerAssignment]:
    """By the name of a stack, the number of its layers in each part of a pipeline."""
    whole = assign_layers(config.num_layers, num_stages, chunks)
    return {stack.name: whole.among(stack.layers) for stack in config.stacks}


def has_equal_stages(config: TransformerConfig, layout: Layout) -> bool:
    """Whether all parts of the pipeline have the same number of layers of each kind."""
    if config.num_layers % (layout.stage * layout.chunks):
        return False
    return all(
        one.equal for one in assign_stack_layers(config, layout.stage, layout.chunks).values()
    )


def adapt_config(config: TransformerConfig, layout: Layout) -> TransformerConfig:
    """The configuration of the model in a step with this layout.

    If ``seq`` shards the sequence and the configuration uses full attention, it is replaced by ring
    attention, in zig-zag order if causal. Tokens are not flattened if the rules shard them.
    """
    if layout.seq == 1:
        return config
    if config.attention in DIVIDED:
        return dataclasses.replace(config, flatten_tokens=False)
    return dataclasses.replace(
        config, attention="ring", seq_order="zigzag" if config.causal else "contiguous",
        flatten_tokens=False,
    )  # fmt: skip


@dataclass(frozen=True)
class WeightShard:
    """A chip's shard of one parameter.

    Attributes:
      path: Path of the parameter: ``layers/mlp/gate/kernel``.
      elements: Number of elements that one chip stores, for all of its layers together; in a
        pipeline including the room for layers that only other stages have.
      axes: Mesh axes of size above 1 that shard the parameter.
      stacked: Whether the parameter has a leading dim for the layers; ``stage`` shards only these.
      gathered_over: Those of ``axes`` over which it is gathered for its products.
    """

    path: str
    elements: int
    axes: tuple[str, ...]
    stacked: bool
    gathered_over: tuple[str, ...]


def weight_axes(config: TransformerConfig, layout: Layout) -> tuple[str, ...]:
    """The axes over which weights are sharded and gathered, as by FSDP.

    The axis of the experts divides the samples too, so it shards all weights that are not experts.
    A pipeline would have to gather them for every micro-batch, and replicates them.
    """
    divides = config.embed_dim % (layout.fsdp * layout.expert) == 0
    return ("fsdp", "expert") if layout.expert > 1 and layout.stage == 1 and divides else ("fsdp",)


def make_decoder_rules(config: TransformerConfig, layout: Layout) -> Rules:
    """Rules for FSDP, tensor, context and expert parallelism, over the axes of the mesh."""
    rules = presets.fsdp_tensor().replace(**get_kv_rule_overrides(config, layout.model))
    if layout.expert > 1:
        rules = presets.expert_parallel(rules).replace(embed=weight_axes(config, layout))
        rules = rules.for_activations(embed=None)
    if layout.seq > 1:
        rules = rules.replace(seq="seq")
    return rules.replace(vocab=None) if layout.stage > 1 else rules


def decoder_pipeline(model: Transformer, layout: Layout, mesh: Mesh) -> Pipeline:
    """The pipeline of a decoder, or of its shapes, with the layout's schedule and codec."""
    return pipeline(
        *pipeline_parts(model),
        mesh,
        num_layers=model.config.num_layers,
        micro_batches=layout.micro_batches,
        schedule=parse_schedule(layout.schedule),
        **get_pipeline_codecs(layout.pipeline_codec),
    )


@functools.lru_cache(maxsize=8)
def abstract_model(config: TransformerConfig) -> tuple[Any, Any]:
    """``(graphdef, state)`` of the model, with shapes only."""
    with nnx.use_eager_sharding(False):
        return nnx.split(nnx.eval_shape(lambda: Transformer(config, rngs=nnx.Rngs(0))))


def get_weight_shards(config: TransformerConfig, layout: Layout) -> tuple[WeightShard, ...]:
    """The shards of all parameters, in the model's order."""
    # Only these axes affect parameters, so that other layouts can share a cache entry.
    return _compute_weight_shards(
        config,
        Layout(fsdp=layout.fsdp, model=layout.model, stage=layout.stage, expert=layout.expert),
        layout.chunks if layout.stage > 1 else 1,
    )


@functools.lru_cache(maxsize=512)
def _compute_weight_shards(
    config: TransformerConfig, layout: Layout, chunks: int
) -> tuple[WeightShard, ...]:
    sizes = layout.sizes
    mesh = AbstractMesh(
        tuple(sizes.values()), tuple(sizes), axis_types=(AxisType.Auto,) * len(sizes)
    )
    _, state = abstract_model(config)
    placed = specs(state, mesh, make_decoder_rules(config, layout))
    found, divisions = [], assign_stack_layers(config, layout.stage, chunks)
    leaves = zip(leaves_with_paths(nnx.to_pure_dict(state)), jax.tree.leaves(placed), strict=True)
    for (path, leaf), spec in leaves:
        stacked = path.startswith("layers")
        axes = tuple(a for entry in spec for a in entry_to_axes(entry) if sizes[a] > 1)
        axes += ("stage",) if stacked and layout.stage > 1 else ()
        parts = math.prod(sizes[a] for a in axes)
        size = math.prod(leaf.shape)
        if stacked:
            division = divisions[path.split("/")[1] if len(divisions) > 1 else ""]
            size = size // division.num_layers * division.size * len(division.layers)
        embed = next((entry_to_axes(entry) for entry in spec if "fsdp" in entry_to_axes(entry)), ())
        gathered_over = tuple(axis for axis in embed if axis in axes)
        found.append(WeightShard(path, size // parts, axes, stacked, gathered_over))
    return tuple(found)
