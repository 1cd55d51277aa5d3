"""Mesh layouts, with their schedule and attention algorithm, and a chip's shard of each weight."""

import dataclasses
import functools
import math
import re
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cache, lru_cache
from typing import Any, Literal, get_args

import jax
from flax import nnx
from jax.sharding import AbstractMesh, AxisType, Mesh

from jdml.communicate import codecs
from jdml.models import Transformer, TransformerConfig, pipeline_parts
from jdml.models.transformer.config import DIVIDED
from jdml.partition.pipeline import (
    Pipeline,
    Schedule,
    gpipe,
    interleaved,
    one_f_one_b,
    pipeline,
    zero_bubble,
)
from jdml.partition.pipeline.division import LayerAssignment, divide
from jdml.plan.decoder.layers import replicated_names
from jdml.plan.topology import Topology
from jdml.sharding import Rules, presets, specs
from jdml.sharding.fit import axes_of
from jdml.sharding.paths import leaves_with_paths

AXES = ("data", "stage", "fsdp", "expert", "seq", "model")
"""Ordered from the axis that tolerates the slowest network to the one that needs the fastest."""
_ALWAYS = ("data", "fsdp", "model")

SCHEDULES = ("gpipe", "1f1b", "interleaved:CHUNKS", "zero_bubble")
PipelineCodec = Literal["none", "bf16", "int8", "fp8", "int4"]


@dataclass(frozen=True)
class Layout:
    """Sizes of the mesh axes, and how a pipeline runs on them.

    Attributes:
      data: Number of workers, each with its own copy of the model, which the distributed algorithm
        synchronizes. This axis crosses slices, unless ``stage`` does.
      fsdp: Number of shards of each copy and of its worker's samples; gathered layer by layer.
      model: Number of shards of each layer's heads and hidden units, and of the vocabulary (tensor
        parallelism).
      stage: Number of pipeline stages. In a pipeline ``model`` does not shard the vocabulary.
      seq: Number of parts of every sequence (context parallelism).
      expert: Number of shards of the experts of a mixture, and of the worker's samples.
      micro_batches: Number of micro-batches per step, in a pipeline.
      schedule: The pipeline schedule, one of ``SCHEDULES``.
      pipeline_codec: The format of activations and their gradients between stages.
    """

    data: int = 1
    fsdp: int = 1
    model: int = 1
    stage: int = 1
    seq: int = 1
    expert: int = 1
    micro_batches: int = 1
    schedule: str = "1f1b"
    pipeline_codec: PipelineCodec = "none"

    @property
    def sizes(self) -> dict[str, int]:
        """Sizes of the mesh axes: ``data``, ``fsdp`` and ``model``, and others of size above 1."""
        sizes = {name: getattr(self, name) for name in AXES}
        return {name: size for name, size in sizes.items() if size > 1 or name in _ALWAYS}

    @property
    def num_chips(self) -> int:
        return math.prod(self.sizes.values())

    @property
    def samples(self) -> int:
        """Number of parts of the batch."""
        return self.data * self.fsdp * self.expert

    @property
    def chunks(self) -> int:
        """Number of parts of the stack of layers in each stage."""
        return schedule_of(self.schedule).chunks

    def has_sizes(self, sizes: Mapping[str, int]) -> bool:
        """Whether these axes have these sizes."""
        return all(getattr(self, axis) == size for axis, size in sizes.items())

    def layers_of(self, config: TransformerConfig) -> int:
        """Number of layers of a stage, if each of its parts were the pipeline's largest."""
        chunks = self.chunks if self.stage > 1 else 1
        return chunks * -(-config.num_layers // (self.stage * chunks))

    @property
    def mesh(self) -> str:
        """The axes of size above 1 as text: ``stage=4 × fsdp=16``."""
        longer = [f"{name}={size}" for name, size in self.sizes.items() if size > 1]
        return " × ".join(longer) or "one chip"

    def __str__(self) -> str:
        if self.stage == 1:
            return self.mesh
        return f"{self.mesh} ({self.pipeline})"

    @property
    def pipeline(self) -> str:
        """The pipeline as text: ``1f1b, 8 micro-batches, int8 between stages``."""
        codec = f", {self.pipeline_codec} between stages" * (self.pipeline_codec != "none")
        return f"{self.schedule}, {self.micro_batches} micro-batches{codec}"

    def spans(self, topology: Topology) -> dict[str, tuple[int, int]]:
        """``(inside, across)`` of each axis: chips within a slice or node, and the number of those.

        Chips along the last axis are closest together.
        """
        room = topology.num_chips // topology.num_groups
        found = {}
        for axis, size in reversed(self.sizes.items()):
            inside = math.gcd(size, room)
            found[axis] = (inside, size // inside)
            room //= inside
        return {axis: found[axis] for axis in self.sizes}

    def crossing(self, topology: Topology) -> dict[str, int] | None:
        """The axis that crosses slices, and their number, for ``dcn`` of ``make_mesh``."""
        if topology.num_slices == 1:
            return None
        axis = "stage" if self.data % topology.num_slices else "data"
        return {axis: topology.num_slices}


@cache
def schedule_of(name: str) -> Schedule:
    """The schedule for ``gpipe``, ``1f1b``, ``interleaved:2`` or ``zero_bubble``.

    Raises:
      ValueError: the name is none of these.
    """
    plain = {"gpipe": gpipe, "1f1b": one_f_one_b, "zero_bubble": zero_bubble}
    if name in plain:
        return plain[name]()
    match = re.fullmatch(r"interleaved:(\d+)", name)
    if match is None or int(match[1]) < 2:
        raise ValueError(
            f"schedule: expected one of {', '.join(SCHEDULES)} (with at least 2 chunks); got "
            f"{name!r}"
        )
    return interleaved(int(match[1]))


def codecs_of(name: PipelineCodec) -> dict[str, Any]:
    """The arguments ``codec`` and ``ends_codec`` of ``pipeline`` for a codec's name.

    The tables' gradients get at least 8 bits, because they go straight into the optimizer.

    Raises:
      ValueError: there is no such name.
    """
    if name not in get_args(PipelineCodec):
        names = ", ".join(get_args(PipelineCodec))
        raise ValueError(f"pipeline_codec: expected one of {names}; got {name!r}")
    if name == "none":
        return {"codec": None, "ends_codec": None}
    ends = codecs.bf16() if name == "bf16" else codecs.int8()
    return {"codec": getattr(codecs, name)(), "ends_codec": ends}


def parse_layout(text: str, schedule: str = "1f1b") -> Layout:
    """Parses ``1x64x4`` (data × fsdp × model), or ``stage=4,fsdp=16,micro_batches=32`` by name.

    Args:
      text: A mesh.
      schedule: The pipeline schedule.

    Raises:
      ValueError: the text has neither form, or a pipeline lacks its number of micro-batches.
    """
    match = re.fullmatch(r"(\d+)x(\d+)x(\d+)", text)
    pairs = [re.fullmatch(r"(\w+)=(\d+)", part.strip()) for part in text.split(",")]
    sizes: dict[str, Any]
    if match is not None:
        sizes = dict(zip(_ALWAYS, map(int, match.groups()), strict=True))
    else:
        sizes = {pair[1]: int(pair[2]) for pair in pairs if pair is not None}
        if None in pairs or len(sizes) < len(pairs) or not sizes.keys() <= {*AXES, "micro_batches"}:
            raise ValueError(
                f"--mesh {text}: expected sizes of data, fsdp and model, as in 1x64x4, or axes by "
                f"name, {', '.join(AXES)}, as in stage=4,fsdp=16,micro_batches=32"
            )
    if min(sizes.values()) < 1:
        raise ValueError(f"--mesh {text}: expected sizes of at least 1")
    if sizes.get("stage", 1) > 1 and "micro_batches" not in sizes:
        raise ValueError(
            f"--mesh {text}: a pipeline needs a number of micro-batches: "
            f"{text},micro_batches={4 * sizes['stage']}"
        )
    return Layout(**sizes, schedule=schedule)


@lru_cache(maxsize=512)
def divisions_of(
    config: TransformerConfig, num_stages: int, chunks: int
) -> dict[str, LayerAssignment]:
    """By the name of a stack, the number of its layers in each part of a pipeline."""
    whole = divide(config.num_layers, num_stages, chunks)
    return {stack.name: whole.among(stack.layers) for stack in config.stacks}


def has_equal_stages(config: TransformerConfig, layout: Layout) -> bool:
    """Whether all parts of the pipeline have the same number of layers of each kind."""
    if config.num_layers % (layout.stage * layout.chunks):
        return False
    return all(one.equal for one in divisions_of(config, layout.stage, layout.chunks).values())


def divided_config(config: TransformerConfig, layout: Layout) -> TransformerConfig:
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
class Share:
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


def rules_of(config: TransformerConfig, layout: Layout) -> Rules:
    """Rules for FSDP, tensor, context and expert parallelism, over the axes of the mesh."""
    rules = presets.fsdp_tensor().replace(**replicated_names(config, layout.model))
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
        schedule=schedule_of(layout.schedule),
        **codecs_of(layout.pipeline_codec),
    )


@functools.lru_cache(maxsize=8)
def abstract_model(config: TransformerConfig) -> tuple[Any, Any]:
    """``(graphdef, state)`` of the model, with shapes only."""
    with nnx.use_eager_sharding(False):
        return nnx.split(nnx.eval_shape(lambda: Transformer(config, rngs=nnx.Rngs(0))))


def shares(config: TransformerConfig, layout: Layout) -> tuple[Share, ...]:
    """The shards of all parameters, in the model's order."""
    # Only these axes affect parameters, so that other layouts can share a cache entry.
    return _shares(
        config,
        Layout(fsdp=layout.fsdp, model=layout.model, stage=layout.stage, expert=layout.expert),
        layout.chunks if layout.stage > 1 else 1,
    )


@functools.lru_cache(maxsize=512)
def _shares(config: TransformerConfig, layout: Layout, chunks: int) -> tuple[Share, ...]:
    sizes = layout.sizes
    mesh = AbstractMesh(
        tuple(sizes.values()), tuple(sizes), axis_types=(AxisType.Auto,) * len(sizes)
    )
    _, state = abstract_model(config)
    placed = specs(state, mesh, rules_of(config, layout))
    found, divisions = [], divisions_of(config, layout.stage, chunks)
    leaves = zip(leaves_with_paths(nnx.to_pure_dict(state)), jax.tree.leaves(placed), strict=True)
    for (path, leaf), spec in leaves:
        stacked = path.startswith("layers")
        axes = tuple(a for entry in spec for a in axes_of(entry) if sizes[a] > 1)
        axes += ("stage",) if stacked and layout.stage > 1 else ()
        parts = math.prod(sizes[a] for a in axes)
        size = math.prod(leaf.shape)
        if stacked:
            division = divisions[path.split("/")[1] if len(divisions) > 1 else ""]
            size = size // division.num_layers * division.size * len(division.layers)
        embed = next((axes_of(entry) for entry in spec if "fsdp" in axes_of(entry)), ())
        gathered_over = tuple(axis for axis in embed if axis in axes)
        found.append(Share(path, size // parts, axes, stacked, gathered_over))
    return tuple(found)
