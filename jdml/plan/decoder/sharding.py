"""Shards jdml's decoder for a given mesh layout.

This module derives the sharding rules, the pipeline and the attention variant from a ``Layout``,
and computes each chip's shard of every weight for the cost formulas. A *stack* is a group of
identical layers. A pipeline *segment* is a run of consecutive layers on one stage.
"""

import dataclasses
import functools
import math
from typing import Any

import jax
from flax import nnx
from jax.sharding import AbstractMesh, AxisType, Mesh

from jdml.compiler.costs.layout import Layout, get_pipeline_codecs, parse_schedule
from jdml.compiler.pipeline.pipeline import Pipeline, pipeline
from jdml.compiler.stages.layer_assignment import LayerAssignment, assign_layers
from jdml.models import Transformer, TransformerConfig, pipeline_parts
from jdml.models.transformer.config import DIVIDED
from jdml.plan.decoder.layers import get_kv_rule_overrides
from jdml.sharding import Rules, presets, specs
from jdml.sharding.paths import leaves_with_paths
from jdml.sharding.trees.divisibility import entry_to_axes


@functools.lru_cache(maxsize=512)
def assign_stack_layers(
    config: TransformerConfig, num_stages: int, chunks: int
) -> dict[str, LayerAssignment]:
    """Returns, for each stack name, the number of its layers in each pipeline segment."""
    assignment = assign_layers(config.num_layers, num_stages, chunks)
    return {stack.name: assignment.among(stack.layers) for stack in config.stacks}


def has_equal_stages(config: TransformerConfig, layout: Layout) -> bool:
    """Checks whether all pipeline segments have the same number of layers of each kind."""
    if config.num_layers % (layout.stage * layout.segments_per_stage):
        return False
    assignments = assign_stack_layers(config, layout.stage, layout.segments_per_stage)
    return all(x.equal for x in assignments.values())


def adapt_config(config: TransformerConfig, layout: Layout) -> TransformerConfig:
    """Returns the model configuration that actually runs on this layout.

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


@dataclasses.dataclass(frozen=True)
class WeightShard:
    """A chip's shard of one parameter.

    Attributes:
      path: Path of the parameter: ``layers/mlp/gate/kernel``.
      num_elements: Number of elements that one chip stores, for all of its layers together; in a
        pipeline including the padding for layers that only other stages have.
      axes: Mesh axes of size above 1 that shard the parameter.
      is_in_layers: Whether it has a leading dim for the layers; ``stage`` shards only these.
      gathered_over: The subset of ``axes`` over which the parameter is all-gathered before use.
    """

    path: str
    num_elements: int
    axes: tuple[str, ...]
    is_in_layers: bool
    gathered_over: tuple[str, ...]


def weight_axes(config: TransformerConfig, layout: Layout) -> tuple[str, ...]:
    """Returns the axes over which weights are sharded and all-gathered, as in FSDP.

    The ``expert`` axis also shards the batch, so it acts as an FSDP axis for all non-expert
    weights. A pipeline would have to gather these for every micro-batch, so it replicates them
    instead.
    """
    divides = config.embed_dim % (layout.fsdp * layout.expert) == 0
    return ("fsdp", "expert") if layout.expert > 1 and layout.stage == 1 and divides else ("fsdp",)


def make_decoder_rules(config: TransformerConfig, layout: Layout) -> Rules:
    """Returns the sharding rules for FSDP, tensor, context and expert parallelism."""
    rules = presets.fsdp_tensor().replace(**get_kv_rule_overrides(config, layout.model))
    if layout.expert > 1:
        rules = presets.expert_parallel(rules).replace(embed=weight_axes(config, layout))
        rules = rules.for_activations(embed=None)
    if layout.seq > 1:
        rules = rules.replace(seq="seq")
    return rules.replace(vocab=None) if layout.stage > 1 else rules


def decoder_pipeline(model: Transformer, layout: Layout, mesh: Mesh) -> Pipeline:
    """Builds the pipeline of a possibly abstract decoder, with the layout's schedule and codec."""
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
    """Returns ``(graphdef, state)`` of the model, with shapes only."""
    with nnx.use_eager_sharding(False):
        return nnx.split(nnx.eval_shape(lambda: Transformer(config, rngs=nnx.Rngs(0))))


def get_weight_shards(config: TransformerConfig, layout: Layout) -> tuple[WeightShard, ...]:
    """Returns the shards of all parameters, in the model's order."""
    # Only these axes affect parameters, so that other layouts can share a cache entry.
    return _compute_weight_shards(
        config,
        Layout(fsdp=layout.fsdp, model=layout.model, stage=layout.stage, expert=layout.expert),
        layout.segments_per_stage if layout.stage > 1 else 1,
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
    param_specs = specs(state, mesh, make_decoder_rules(config, layout))
    shards, assignments = [], assign_stack_layers(config, layout.stage, chunks)
    leaves = zip(
        leaves_with_paths(nnx.to_pure_dict(state)), jax.tree.leaves(param_specs), strict=True
    )
    for (path, leaf), spec in leaves:
        is_in_layers = path.startswith("layers")
        axes = tuple(a for entry in spec for a in entry_to_axes(entry) if sizes[a] > 1)
        axes += ("stage",) if is_in_layers and layout.stage > 1 else ()
        num_shards = math.prod(sizes[a] for a in axes)
        size = math.prod(leaf.shape)
        if is_in_layers:
            assignment = assignments[path.split("/")[1] if len(assignments) > 1 else ""]
            # Every segment is padded to the number of layers of the largest one.
            size = size // assignment.num_layers * assignment.size * len(assignment.layers)
        # The parameter is gathered over all axes of the dim that "fsdp" shards.
        fsdp_dim_axes = next(
            (entry_to_axes(entry) for entry in spec if "fsdp" in entry_to_axes(entry)), ()
        )
        gathered_over = tuple(axis for axis in fsdp_dim_axes if axis in axes)
        shards.append(WeightShard(path, size // num_shards, axes, is_in_layers, gathered_over))
    return tuple(shards)
