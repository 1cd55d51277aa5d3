"""A table and a picture of a model's specs, with the reason for each and the traffic."""

import dataclasses
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P
from rich import box
from rich.console import Group, RenderableType
from rich.table import Table
from rich.text import Text

from jdml._typing import PyTree
from jdml.runtime.wording import format_bytes
from jdml.sharding.auto import traffic
from jdml.sharding.auto.costs import ReshardCosts
from jdml.sharding.auto.infer import trace_loss
from jdml.sharding.auto.partitioning import ContractionPartitioning
from jdml.sharding.auto.placement import ArrayPlacement
from jdml.sharding.auto.weight_sharding import MIN_SIZE, WeightSharding, choose_weight_sharding
from jdml.sharding.check import input_leaves
from jdml.sharding.describe import as_text
from jdml.sharding.divisibility import (
    AnyMesh,
    count_shards,
    entry_to_axes,
    fit_spec,
    get_leaf_shape,
)
from jdml.sharding.mesh import Sizes, as_any_mesh
from jdml.sharding.path_patterns import fold_paths
from jdml.sharding.paths import as_pytree, broadcast_specs, leaves_with_paths
from jdml.sharding.platforms import platform
from jdml.sharding.programs.memory import peak_bytes
from jdml.tracing.graph import DataflowGraph, DimId, GraphArray


class WeightRow(NamedTuple):
    """Weights that differ only in the numbers in their paths; bytes are those of all of them.

    In ``path``, ``*`` stands for any number, and ``{0,3}`` for one of these.
    """

    path: str
    shape: tuple[int, ...]
    spec: P
    reason: str
    number: int
    bytes_per_device: int


@dataclasses.dataclass(frozen=True)
class Explanation:
    """The result of :func:`explain_specs`; ``print`` it, or ``draw`` it.

    ``floor_bytes`` and ``sent_bytes`` are for one device and step, by mesh axis; ``step_bytes`` is
    a device's memory during the step. The last two need a compiled step. ``notes`` name work that
    stays undivided, and operations that jdml has no rule for.
    """

    rows: tuple[WeightRow, ...]
    mesh: AnyMesh
    floor_bytes: dict[str, int]
    sent_bytes: dict[str, int] | None
    step_bytes: int | None
    notes: tuple[str, ...] = ()

    def draw(self, file: str | os.PathLike[str]) -> None:
        """Draws the weights with most memory into a ``.png``: a bar for each dim, cut by axes."""
        if Path(file).suffix != ".png":
            raise ValueError(f"draw: file must end in .png, got {file}")
        from matplotlib.figure import Figure
        from matplotlib.patches import Patch

        largest = sorted(self.rows, key=lambda row: -row.bytes_per_device)[:12]
        weights, mesh = [row for row in self.rows if row in largest], self.mesh
        colors = {axis: f"C{number}" for number, axis in enumerate(mesh.axis_names)}
        figure = Figure(figsize=(10, 0.9 + 0.4 * len(weights)), layout="constrained")
        plot = figure.subplots()
        drawn: set[str] = set()
        num_dims = max(len(weight.shape) for weight in weights)
        for row, (_, shape, spec, reason, *_) in enumerate(weights):
            for dim, size in enumerate(shape):
                axes = entry_to_axes(spec[dim]) if dim < len(spec) else ()
                drawn.update(axes)
                parts = count_shards(axes, mesh)
                cuts = [(dim + 0.9 * part / parts, 0.9 / parts) for part in range(parts)]
                color = colors[axes[0]] if axes else "lightgray"
                plot.broken_barh(cuts, (row - 0.05, 0.4), facecolor=color, edgecolor="white")
                plot.text(dim + 0.45, row - 0.1, f"{size:,}", ha="center", fontsize=8)
            plot.text(num_dims, row + 0.15, reason, va="center")
        plot.set_yticks([row + 0.15 for row in range(len(weights))], [x.path for x in weights])
        plot.set(xticks=[], xlim=(0, num_dims), ylim=(len(weights) - 0.4, -0.6), frame_on=False)
        used = [axis for axis in mesh.axis_names if axis in drawn]
        legend = [Patch(color=colors[axis], label=f"{axis} = {mesh.shape[axis]}") for axis in used]
        legend.append(Patch(color="lightgray", label="whole"))
        figure.legend(handles=legend, loc="outside upper center", ncols=len(legend), frameon=False)
        figure.savefig(file)

    def __rich__(self) -> RenderableType:
        table = Table(box=box.SIMPLE_HEAD, pad_edge=False, show_edge=False)
        for title in ("weight", "shape", "spec", "on a device", "why"):
            table.add_column(
                title, justify="right" if "device" in title else "left", overflow="fold"
            )
        for path, shape, spec, reason, number, num_bytes in self.rows:
            path += f" ({number})" if number > 1 else ""
            cells = path, " × ".join(map(str, shape)), str(spec), format_bytes(num_bytes), reason
            table.add_row(*map(Text, cells))
        lines = [f"a device holds {format_bytes(sum(row[-1] for row in self.rows))} of weights"]
        if self.step_bytes is not None:
            lines[0] += f", and {format_bytes(self.step_bytes)} during a step"
        for axis, floor in self.floor_bytes.items():
            sent = f"sends {format_bytes(self.sent_bytes[axis])}; " if self.sent_bytes else ""
            need = f"needs to send {format_bytes(floor)}"
            lines.append(f"over {axis}, a step {sent and sent + 'it '}{need}")
        return Group(table, Text(), *map(Text, (*lines, *self.notes)))

    def __str__(self) -> str:
        return as_text(self)


def explain_specs(
    loss_fn: Callable[..., Any],
    params: PyTree,
    batch: PyTree,
    mesh: AnyMesh | Sizes,
    specs: PyTree = None,
    *,
    compiled: Any = None,
    model_state: PyTree = None,
    min_size: int = MIN_SIZE,
    sample_dims: PyTree = 0,
) -> Explanation:
    """A table of each weight's spec and its reason, the memory, and the bytes for each axis.

    For most weights, the bytes count one all-gather (two inside a scan) and one reduce-scatter of
    the gradient. If "FSDP sends activations to it", a weight is never gathered, and they count
    the activations that are sent to its shards.

    The other arguments are those of :func:`infer_specs`; ``batch`` is that of all devices.

    Args:
      specs: Specs to compare with the inferred ones; by default the inferred ones themselves.
      compiled: ``step.lower(state, batch).compile()``, to show what the step sends and stores.
        Give its ``specs`` too, if you have changed them.

    Raises:
      ValueError: ``compiled`` shards a parameter in another way than ``specs``.
    """
    mesh = as_any_mesh("explain_specs", mesh)
    graph = trace_loss(loss_fn, params, batch, model_state, tuple(mesh.shape), sample_dims)
    choice, params = choose_weight_sharding(graph, mesh.shape, min_size), as_pytree(params)
    given = choice.specs if specs is None else [s or P() for s in broadcast_specs(specs, params)]
    placement = ArrayPlacement(graph, given, mesh.shape, ["fsdp"], mesh.shape.get("data", 1))
    division = ContractionPartitioning(
        ReshardCosts(placement, on_cpus=compiled is not None and platform(mesh) == "cpu")
    )
    staying = division.find_stationary_weights()
    single: list[WeightRow] = []
    for (path, _), weight, spec, inferred in zip(
        leaves_with_paths(params), graph.weights, given, choice.specs, strict=True
    ):
        fit_spec(path, weight.shape, spec, mesh)
        reason = _explain_spec(weight, inferred, graph, choice, mesh, min_size, weight in staying)
        if _axes_by_dim(spec, mesh) != _axes_by_dim(inferred, mesh):
            reason = f"given; inferred is {inferred}"
        num_bytes = weight.num_bytes // count_shards(
            sum(_axes_by_dim(spec, mesh).values(), ()), mesh
        )
        single.append(WeightRow(path, weight.shape, spec, reason, 1, num_bytes))
    rows = _merge_similar_rows(single)

    floor = {
        "fsdp": traffic.min_bytes_over_batch_axes(division),
        "model": traffic.min_bytes_over_model_axes(division),
    }
    floor = {axis: x for axis, x in floor.items() if mesh.shape.get(axis, 1) > 1}
    notes = tuple(
        filter(
            None, (traffic.describe_replicated_work(division), *_describe_unknown_operations(graph))
        )
    )
    if compiled is None:
        return Explanation(rows, mesh, floor, None, None, notes)
    _check_program(compiled, params, given, mesh)
    listed = [x for x, _ in traffic.find_loss_collectives(compiled, placement, mesh)]
    sent = {"fsdp": traffic.total_bytes(x for x in listed if x.axes != ("model",))}
    sent["model"] = traffic.total_bytes(listed) - sent["fsdp"]
    return Explanation(rows, mesh, floor, sent, peak_bytes(compiled), notes)


def _merge_similar_rows(single: list[WeightRow]) -> tuple[WeightRow, ...]:
    kinds = [(row.shape, row.spec, row.reason) for row in single]
    return tuple(
        WeightRow(name, *kinds[own[0]], len(own), sum(single[i].bytes_per_device for i in own))
        for name, own in fold_paths([row.path for row in single], kinds)
    )


def _describe_unknown_operations(graph: DataflowGraph) -> list[str]:
    places = dict.fromkeys((node.name, node.line) for node in graph.unknown_nodes)
    return [
        f"jdml has no rule for the operation {name} at {line}, and assumes that it needs its "
        "arrays whole."
        for name, line in places
    ]


def _check_program(compiled: Any, params: PyTree, specs: list[P], mesh: AnyMesh) -> None:
    """Compares each parameter with the argument in whose path its own ends, if there is one."""
    # A parameter has a shorter path than its moments.
    inputs = sorted(input_leaves(compiled), key=lambda leaf: leaf[0].count("/"))
    for (path, weight), spec in zip(leaves_with_paths(params), specs, strict=True):
        # The state's key, or a leaf of the batch, may have the name of a parameter.
        size = get_leaf_shape(weight)
        named = (leaf for leaf in inputs if leaf[0].endswith(f"/{path}"))
        own = (leaf for leaf in named if tuple(leaf[1])[len(leaf[1]) - len(size) :] == size)
        _, shape, sharding = next(own, (None, (), None))
        if not isinstance(sharding, NamedSharding):
            continue
        found = P(*sharding.spec[len(shape) - len(size) :])  # without a workers' dim
        if _axes_by_dim(found, sharding.mesh) != _axes_by_dim(spec, mesh):
            raise ValueError(
                f"explain_specs: the compiled step has {path} as {found}, but the table would show "
                f"{spec}; pass the mesh and the specs with which the step was made"
            )


def _axes_by_dim(spec: P, mesh: AnyMesh) -> dict[int, tuple[str, ...]]:
    return {
        i: entry_to_axes(entry) for i, entry in enumerate(spec) if count_shards(entry, mesh) > 1
    }


def _explain_spec(
    weight: GraphArray,
    spec: P,
    graph: DataflowGraph,
    choice: WeightSharding,
    mesh: AnyMesh,
    min_size: int,
    stays: bool,
) -> str:
    positions = {axis: i for i, axes in _axes_by_dim(spec, mesh).items() for axis in axes}
    sizes, reasons = {axis: mesh.shape.get(axis, 1) for axis in ("fsdp", "model")}, []
    if max(sizes.values()) == 1:
        return "the mesh shards no weights"
    if "model" in positions:
        dim = choice.dim_groups.get_groups(weight)[positions["model"]]
        reasons.append(f"split by {_name_dim_group(dim, graph, choice)}")
    elif weight.size >= min_size and sizes["model"] > 1:
        reasons.append("no dim is cheap to split over 'model'")
    if "fsdp" in positions:
        reasons.append("FSDP sends activations to it" if stays else "FSDP gathers it")
    elif weight.size >= min_size and sizes["fsdp"] > 1:
        reasons.append(f"no dim is divisible by fsdp={sizes['fsdp']}")
    return "; ".join(reasons) or "too small to shard"


def _name_dim_group(c: DimId, graph: DataflowGraph, choice: WeightSharding) -> str:
    """The usual name of a class, from the products that it takes part in."""
    kinds = []
    for product in graph.matmuls:
        having = [array for array in product.arrays if c in choice.dim_groups.get_groups(array)]
        if len(having) == 3:  # a batch of products, of activations alone or with weights
            return "heads" if all(map(choice.dim_groups.has_batch_dim, having)) else "experts"
        if product.kind == "lookup" and having == [product.operands.get(0)]:
            return "vocabulary"
        kinds += [product.kind] if having else []
    return "channels" if "convolution" in kinds else "hidden units" if kinds[1:] else "features"
