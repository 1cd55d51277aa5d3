"""A parallelism configuration: the sizes of the mesh axes, and the pipeline's settings.

``Layout`` is the unit that the planner enumerates and ranks. This module also parses layouts from
command-line text, and checks them against the number of chips and the batch size.
"""

import math
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache
from typing import Any, Literal, get_args

from jdml.communicate import codecs
from jdml.compiler.costs.chips.topology import Topology
from jdml.compiler.pipeline.schedule import Schedule, gpipe, interleaved, one_f_one_b, zero_bubble

AXES = ("data", "stage", "fsdp", "expert", "seq", "model")
"""Ordered from the axis that tolerates the slowest network to the one that needs the fastest."""
BASIC_AXES = ("data", "fsdp", "model")
"""The axes that a mesh always has, even with size 1."""

SCHEDULES = ("gpipe", "1f1b", "interleaved:CHUNKS", "zero_bubble")
PipelineCodec = Literal["none", "bf16", "int8", "fp8", "int4"]


@dataclass(frozen=True)
class Layout:
    """Sizes of the mesh axes, and how a pipeline runs on them.

    Attributes:
      data: Number of workers, each with its own copy of the model, which the distributed algorithm
        synchronizes. This axis crosses slices, unless ``stage`` does.
      fsdp: Number of shards of each worker's weights and batch. Weights are gathered per layer.
      model: Number of shards of each layer's heads and hidden units, and of the vocabulary (tensor
        parallelism).
      stage: Number of pipeline stages. In a pipeline ``model`` does not shard the vocabulary.
      seq: Number of shards of every sequence (context parallelism).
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
        return {name: size for name, size in sizes.items() if size > 1 or name in BASIC_AXES}

    @property
    def num_chips(self) -> int:
        return math.prod(self.sizes.values())

    @property
    def num_batch_shards(self) -> int:
        return self.data * self.fsdp * self.expert

    @property
    def segments_per_stage(self) -> int:
        """Number of runs of consecutive layers on each stage; above 1 if interleaved."""
        return parse_schedule(self.schedule).chunks

    def has_sizes(self, sizes: Mapping[str, int]) -> bool:
        return all(getattr(self, axis) == size for axis, size in sizes.items())

    def layers_of(self, config: Any) -> int:
        """Returns the number of layers per stage, with every segment padded to the largest."""
        segments_per_stage = self.segments_per_stage if self.stage > 1 else 1
        layers_per_segment = math.ceil(config.num_layers / (self.stage * segments_per_stage))
        return segments_per_stage * layers_per_segment

    @property
    def mesh(self) -> str:
        """The axes of size above 1 as text: ``stage=4 × fsdp=16``."""
        entries = [f"{name}={size}" for name, size in self.sizes.items() if size > 1]
        return " × ".join(entries) or "one chip"

    def __str__(self) -> str:
        if self.stage == 1:
            return self.mesh
        return f"{self.mesh} ({self.pipeline})"

    @property
    def pipeline(self) -> str:
        """The pipeline as text: ``1f1b, 8 micro-batches, int8 between stages``."""
        codec = f", {self.pipeline_codec} between stages" if self.pipeline_codec != "none" else ""
        return f"{self.schedule}, {self.micro_batches} micro-batches{codec}"

    def spans(self, topology: Topology) -> dict[str, tuple[int, int]]:
        """Factors each axis size into ``(chips within a slice or node, slices or nodes)``.

        Chips along the last axis are closest together.
        """
        unassigned_chips = topology.num_chips // topology.num_groups  # of one slice or node
        factors = {}
        for axis, size in reversed(self.sizes.items()):
            within_node = math.gcd(size, unassigned_chips)
            factors[axis] = (within_node, size // within_node)
            unassigned_chips //= within_node
        return {axis: factors[axis] for axis in self.sizes}

    def crossing(self, topology: Topology) -> dict[str, int] | None:
        """Returns ``{axis: number of slices}`` for ``make_mesh(dcn=...)``; None for one slice."""
        if topology.num_slices == 1:
            return None
        return self.assign_slices(topology.num_slices)

    def suits_slices(self, num_slices: int) -> bool:
        """Checks whether ``data`` or ``stage``, which send the least, can span all slices."""
        return self.data % num_slices == 0 or self.stage % num_slices == 0

    def assign_slices(self, num_slices: int) -> dict[str, int]:
        """Returns ``{axis: number of slices}``: ``data`` or ``stage``, or else the first axes."""
        if self.suits_slices(num_slices):
            return {"stage" if self.data % num_slices else "data": num_slices}
        slices_per_axis = {}
        for axis, size in self.sizes.items():
            if (count := math.gcd(size, num_slices)) > 1:
                slices_per_axis[axis] = count
                num_slices //= count
        return slices_per_axis


@cache
def parse_schedule(name: str) -> Schedule:
    """Returns the schedule for ``gpipe``, ``1f1b``, ``interleaved:2`` or ``zero_bubble``.

    Raises:
      ValueError: the name is none of these.
    """
    by_name = {"gpipe": gpipe, "1f1b": one_f_one_b, "zero_bubble": zero_bubble}
    if name in by_name:
        return by_name[name]()
    match = re.fullmatch(r"interleaved:(\d+)", name)
    if match is None or int(match[1]) < 2:
        raise ValueError(
            f"schedule: expected one of {', '.join(SCHEDULES)} (with at least 2 chunks); got "
            f"{name!r}"
        )
    return interleaved(int(match[1]))


def get_pipeline_codecs(name: PipelineCodec) -> dict[str, Any]:
    """Returns the arguments ``codec`` and ``ends_codec`` of the function ``pipeline``, by name.

    The gradients of the embedding and the head (``ends_codec``) get at least 8 bits, because they
    go straight into the optimizer.

    Raises:
      ValueError: there is no such name.
    """
    if name not in get_args(PipelineCodec):
        names = ", ".join(get_args(PipelineCodec))
        raise ValueError(f"pipeline_codec: expected one of {names}; got {name!r}")
    if name == "none":
        return {"codec": None, "ends_codec": None}
    ends_codec = codecs.bf16() if name == "bf16" else codecs.int8()
    return {"codec": getattr(codecs, name)(), "ends_codec": ends_codec}


def parse_layout(text: str, schedule: str = "1f1b") -> Layout:
    """Parses ``1x64x4`` (data × fsdp × model), or ``stage=4,fsdp=16,micro_batches=32`` by name.

    Args:
      text: A mesh.
      schedule: The pipeline schedule.

    Raises:
      ValueError: the text has neither form, or a pipeline lacks its number of micro-batches.
    """
    match = re.fullmatch(r"(\d+)x(\d+)x(\d+)", text)
    pairs = [re.fullmatch(r"(\w+)=(-?\d+)", part.strip()) for part in text.split(",")]
    sizes: dict[str, Any]
    if match is not None:
        sizes = dict(zip(BASIC_AXES, map(int, match.groups()), strict=True))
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


def find_size_conflict(
    layout: Layout,
    topology: Topology,
    batch: int,
    *,
    allows_uneven_slices: bool = True,
    is_padded: bool = False,
) -> str | None:
    """Returns the reason why a layout does not divide the chips or the batch, or None.

    Only ``data`` or ``stage`` may span TPU slices. With ``allows_uneven_slices``, any axis may do
    so if the slices do not divide the batch, since ``data`` then cannot. With ``is_padded``, the
    batch's shards may be uneven.
    """
    if layout.num_chips != topology.num_chips:
        return f"{layout} is {layout.num_chips} chips, {topology} has {topology.num_chips}"
    slices = topology.num_slices if topology.is_tpu else 1
    may_any_axis_span = allows_uneven_slices and batch % slices != 0
    if not layout.suits_slices(slices) and not may_any_axis_span:
        either = f" nor stage={layout.stage}" if layout.stage > 1 else ""
        return (
            f"data={layout.data}{either} is not a multiple of {slices} slices, and no other axis "
            "may span slices"
        )
    shards, names = layout.num_batch_shards, "data × fsdp"
    if layout.expert > 1:
        names += " × expert"
    if batch % shards and not is_padded:
        return f"{names} = {shards} does not divide the batch, {batch}"
    if layout.micro_batches < 1 or (layout.stage == 1 and layout.micro_batches > 1):
        return (
            f"micro_batches={layout.micro_batches}: expected 1 without a pipeline (stage=1), and "
            "at least the number of stages with one"
        )
    per_shard = batch // shards
    if per_shard % layout.micro_batches:
        nearest = max(m for m in range(1, layout.micro_batches) if per_shard % m == 0)
        return (
            f"micro_batches={layout.micro_batches} does not divide the {per_shard} samples per "
            f"shard ({batch} over {names} = {shards}); the next smaller values that do: {nearest}"
        )
    return None


def split_off_experts(layouts: Iterable[Layout], sizes: Sequence[int]) -> list[Layout]:
    """Returns the layouts in which ``expert`` has one of ``sizes``, at the expense of ``fsdp``."""
    return [
        replace(layout, fsdp=layout.fsdp // size, expert=size)
        for layout in layouts
        for size in sizes
        if layout.fsdp % size == 0
    ]


def enumerate_factorizations(
    num_chips: int, axes: list[str], max_sizes: dict[str, int]
) -> Iterator[dict[str, int]]:
    """Yields all axis sizes whose product is ``num_chips``.

    ``max_sizes`` limits every axis except the last, which takes the remaining factor.
    """
    if len(axes) == 1:
        yield {axes[0]: num_chips}
        return
    for size in range(1, min(num_chips, max_sizes.get(axes[0], num_chips)) + 1):
        if num_chips % size == 0:
            for rest in enumerate_factorizations(num_chips // size, axes[1:], max_sizes):
                yield {axes[0]: size, **rest}
