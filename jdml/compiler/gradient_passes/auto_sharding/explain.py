"""Implements ``explain_specs``, a report on how automatic sharding treats a model.

The report lists each weight's ``PartitionSpec`` with the reason for it, the memory per device, and
the bytes that a training step sends over each mesh axis. It can be printed or plotted.
"""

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
from jdml.compiler.analysis.graph import DataflowGraph, DimId, GraphArray
from jdml.compiler.gradient_passes.auto_sharding import traffic
from jdml.compiler.gradient_passes.auto_sharding.costs import ReshardCosts
from jdml.compiler.gradient_passes.auto_sharding.experts import (
    EXPERT,
    check_expert_axis,
    find_experts,
)
from jdml.compiler.gradient_passes.auto_sharding.infer import trace_loss
from jdml.compiler.gradient_passes.auto_sharding.partitioning import ContractionPartitioning
from jdml.compiler.gradient_passes.auto_sharding.placement import ArrayPlacement
from jdml.compiler.gradient_passes.auto_sharding.weight_sharding import (
    FSDP_AXES,
    MIN_SIZE,
    WEIGHT_AXES,
    WeightSharding,
    choose_weight_sharding,
)
from jdml.runtime.wording import format_bytes
from jdml.sharding.inspection.check import input_leaves
from jdml.sharding.inspection.describe import as_text
from jdml.sharding.mesh import SEQ, Sizes, as_any_mesh
from jdml.sharding.paths import as_pytree, broadcast_specs, leaves_with_paths
from jdml.sharding.platforms import platform
from jdml.sharding.programs.memory import peak_bytes
from jdml.sharding.trees.divisibility import (
    AnyMesh,
    count_shards,
    entry_to_axes,
    fit_spec,
    get_leaf_shape,
)
from jdml.sharding.trees.path_patterns import fold_paths


class WeightRow(NamedTuple):
    """A table row for equally sharded weights whose paths differ only in numbers.

    In ``path``, ``*`` stands for any number and ``{0,3}`` for 0 or 3. ``number`` is the count of
    weights in the row, and ``bytes_per_device`` is their total.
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

    Attributes:
      rows: The table of weights.
      mesh: The mesh that the specs refer to.
      floor_bytes: The minimum bytes that a device needs to send per step, by mesh axis. The axes
        ``fsdp`` and ``expert`` share the entry ``"fsdp × expert"``.
      sent_bytes: The bytes that the compiled step sends; None without a compiled step.
      step_bytes: The memory per device during the step; None without a compiled step.
      notes: Messages about replicated computation, and about operations that jdml has no rule for.
    """

    rows: tuple[WeightRow, ...]
    mesh: AnyMesh
    floor_bytes: dict[str, int]
    sent_bytes: dict[str, int] | None
    step_bytes: int | None
    notes: tuple[str, ...] = ()

    def draw(self, file: str | os.PathLike[str]) -> None:
        """Plots the 12 largest rows to a ``.png``, with each dim as a bar split into its shards."""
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
                segments = [(dim + 0.9 * part / parts, 0.9 / parts) for part in range(parts)]
                color = colors[axes[0]] if axes else "lightgray"
                plot.broken_barh(segments, (row - 0.05, 0.4), facecolor=color, edgecolor="white")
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
        return self.render()

    def render(self, with_total: bool = True) -> RenderableType:
        """Returns the table and its notes for ``rich``; ``with_total`` adds the memory."""
        table = Table(box=box.SIMPLE_HEAD, pad_edge=False, show_edge=False)
        for title in ("weight", "shape", "spec", "on a device", "why"):
            table.add_column(
                title, justify="right" if "device" in title else "left", overflow="fold"
            )
        for path, shape, spec, reason, number, num_bytes in self.rows:
            path += f" ({number})" if number > 1 else ""
            cells = path, " × ".join(map(str, shape)), str(spec), format_bytes(num_bytes), reason
            table.add_row(*map(Text, cells))
        total = f"a device holds {format_bytes(sum(row[-1] for row in self.rows))} of weights"
        if self.step_bytes is not None:
            total += f", and {format_bytes(self.step_bytes)} during a step"
        lines = [total] if with_total else []
        for axis, min_bytes in self.floor_bytes.items():
            sent = f"sends {format_bytes(self.sent_bytes[axis])}; " if self.sent_bytes else ""
            need = f"needs to send {format_bytes(min_bytes)}"
            lines.append(f"over {axis}, a step {sent and sent + 'it '}{need}")
        lines += self.notes
        return Group(table, Text(), *map(Text, lines)) if lines else table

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
    """Returns a report of each weight's spec and its reason, the memory, and the bytes sent.

    For most weights, the bytes count one all-gather (two inside a scan) and one reduce-scatter of
    the gradient. Where FSDP moves the activations to a weight's shards, those are counted instead.

    See :func:`infer_specs` for the other arguments; ``batch`` is the global batch.

    Args:
      specs: Specs to compare with the inferred specs. Defaults to the inferred specs.
      compiled: ``step.lower(state, batch).compile()``, to report the step's actual communication
        and memory. Pass its ``specs`` too, if you have changed them.

    Raises:
      ValueError: ``compiled`` shards a parameter differently from ``specs``.
    """
    mesh = as_any_mesh("explain_specs", mesh)
    graph = trace_loss(loss_fn, params, batch, model_state, tuple(mesh.shape), sample_dims)
    if specs is None:
        check_expert_axis("explain_specs", graph, mesh.shape.get(EXPERT, 1))
    return explain_graph(graph, params, mesh, specs, compiled, min_size)


def explain_graph(
    graph: DataflowGraph,
    params: PyTree,
    mesh: AnyMesh,
    specs: PyTree,
    compiled: Any = None,
    min_size: int = MIN_SIZE,
    origin: str = "given",
) -> Explanation:
    """Runs :func:`explain_specs` on a traced function whose weights are ``params``.

    ``origin`` is the reason that the table gives for a spec which differs from the inferred one.
    """
    # Infer specs even if some are given, so that the table can point out differences.
    choice, params = choose_weight_sharding(graph, mesh.shape, min_size), as_pytree(params)
    given = choice.specs if specs is None else [s or P() for s in broadcast_specs(specs, params)]
    placement = ArrayPlacement(graph, given, mesh.shape, FSDP_AXES, mesh.shape.get("data", 1))
    on_cpus = compiled is not None and platform(mesh) == "cpu"
    partitioning = ContractionPartitioning(ReshardCosts(placement, on_cpus=on_cpus))
    stationary = partitioning.find_stationary_weights()
    expert_dims = {w: dim for x in find_experts(graph) for w, dim in x.weights.items()}
    weight_rows: list[WeightRow] = []
    for (path, _), weight, spec, inferred in zip(
        leaves_with_paths(params), graph.weights, given, choice.specs, strict=True
    ):
        fit_spec(path, weight.shape, spec, mesh)
        reason = _explain_spec(
            weight,
            inferred,
            graph,
            choice,
            mesh,
            min_size,
            weight in stationary,
            expert_dims.get(weight),
        )
        if _axes_by_dim(spec, mesh) != _axes_by_dim(inferred, mesh):
            reason = f"{origin}; inferred is {inferred}"
        num_bytes = weight.num_bytes // count_shards(
            sum(_axes_by_dim(spec, mesh).values(), ()), mesh
        )
        weight_rows.append(WeightRow(path, weight.shape, spec, reason, 1, num_bytes))
    rows = _merge_similar_rows(weight_rows)

    min_bytes, fsdp = {}, " × ".join(placement.batch_axes) or "fsdp"
    if placement.batch_axes:
        min_bytes[fsdp] = traffic.min_bytes_over_batch_axes(partitioning)
    if mesh.shape.get("model", 1) > 1:
        min_bytes["model"] = traffic.min_bytes_over_model_axes(partitioning)
    replicated_work = traffic.describe_replicated_work(partitioning)
    notes = tuple(filter(None, (replicated_work, *_describe_unknown_operations(graph))))
    if compiled is None:
        return Explanation(rows, mesh, min_bytes, None, None, notes)
    _check_program(compiled, params, given, mesh)
    collectives = [x for x, _ in traffic.find_loss_collectives(compiled, placement, mesh)]
    # Every collective that is not over "model" alone is reported under FSDP's axes.
    sent = {fsdp: traffic.total_bytes(x for x in collectives if x.axes != ("model",))}
    sent["model"] = traffic.total_bytes(collectives) - sent[fsdp]
    return Explanation(rows, mesh, min_bytes, sent, peak_bytes(compiled), notes)


def _merge_similar_rows(rows: list[WeightRow]) -> tuple[WeightRow, ...]:
    """Merges rows that differ only in the numbers in their paths, such as repeated layers."""
    kinds = [(row.shape, row.spec, row.reason) for row in rows]
    return tuple(
        WeightRow(
            name, *kinds[indices[0]], len(indices), sum(rows[i].bytes_per_device for i in indices)
        )
        for name, indices in fold_paths([row.path for row in rows], kinds)
    )


def _describe_unknown_operations(graph: DataflowGraph) -> list[str]:
    locations = dict.fromkeys((node.name, node.line) for node in graph.unknown_nodes)
    return [
        f"jdml has no rule for the operation {name} at {line}, and assumes that it needs its "
        "arrays unsharded."
        for name, line in locations
    ]


def _check_program(compiled: Any, params: PyTree, specs: list[P], mesh: AnyMesh) -> None:
    """Raises ``ValueError`` if ``compiled`` shards a parameter differently from ``specs``.

    Each parameter is matched to a program input by path suffix and shape. Parameters without a
    match are skipped.
    """
    # Each input is (path, shape, sharding). Try short paths first, so that a parameter is found
    # before its optimizer moments.
    inputs = sorted(input_leaves(compiled), key=lambda leaf: leaf[0].count("/"))
    for (path, weight), spec in zip(leaves_with_paths(params), specs, strict=True):
        # Compare shapes too: the PRNG key or a batch leaf may have the same name as a parameter.
        weight_shape = get_leaf_shape(weight)
        named = (leaf for leaf in inputs if leaf[0].endswith(f"/{path}"))
        matches = (
            leaf
            for leaf in named
            if tuple(leaf[1])[len(leaf[1]) - len(weight_shape) :] == weight_shape
        )
        _, shape, sharding = next(matches, (None, (), None))
        if not isinstance(sharding, NamedSharding):
            continue
        actual = P(*sharding.spec[len(shape) - len(weight_shape) :])  # drops a leading worker dim
        if _axes_by_dim(actual, sharding.mesh) != _axes_by_dim(spec, mesh):
            raise ValueError(
                f"explain_specs: the compiled step has {path} as {actual}, but the table would "
                f"show {spec}; pass the mesh and the specs with which the step was made"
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
    is_stationary: bool,
    expert_dim: int | None,
) -> str:
    """Returns the text of the "why" column. A stationary weight is never all-gathered."""
    dim_by_axis = {axis: i for i, axes in _axes_by_dim(spec, mesh).items() for axis in axes}
    sizes, reasons = {axis: mesh.shape.get(axis, 1) for axis in WEIGHT_AXES}, []
    if max(sizes.values()) == 1:
        return "the mesh shards no weights"
    if "model" in dim_by_axis:
        dim = choice.dim_groups.get_groups(weight)[dim_by_axis["model"]]
        reasons.append(f"split by {_name_dim_group(dim, graph, choice)}")
    elif weight.size >= min_size and sizes["model"] > 1:
        reasons.append("no dim is cheap to split over 'model'")
    fsdp_axes = [axis for axis in FSDP_AXES if sizes[axis] > 1]
    if expert_dim is not None and dim_by_axis.get(EXPERT) == expert_dim:
        reasons.append("tokens are sent to its experts")
        fsdp_axes.remove(EXPERT)
    if dim_by_axis.keys() & fsdp_axes:
        reasons.append(
            "FSDP moves the activations, not the weight" if is_stationary else "FSDP gathers it"
        )
    if weight.size >= min_size:
        reasons += [
            f"no dim is divisible by {x}={sizes[x]}" for x in fsdp_axes if x not in dim_by_axis
        ]
    if SEQ in dim_by_axis:
        reasons.append(f"gathered over {SEQ!r}")
    elif weight.size >= min_size and sizes[SEQ] > 1:
        reasons.append(f"no dim is divisible by {SEQ}={sizes[SEQ]}")
    return "; ".join(reasons) or "too small to shard"


def _name_dim_group(group: DimId, graph: DataflowGraph, choice: WeightSharding) -> str:
    """Guesses a name such as "heads" for a group of dims, from the matmuls that use it."""
    kinds = []
    for op in graph.matmuls:
        with_group = [array for array in op.arrays if group in choice.dim_groups.get_groups(array)]
        if len(with_group) == 3:  # The group is the batch dimension of a batched matmul.
            return "heads" if all(map(choice.dim_groups.has_batch_dim, with_group)) else "experts"
        if op.kind == "lookup" and with_group == [op.operands.get(0)]:
            return "vocabulary"
        kinds += [op.kind] if with_group else []
    return (
        "channels" if "convolution" in kinds else "hidden units" if len(kinds) > 1 else "features"
    )
