"""Plots a plan as stacked bars: the breakdown of step time and per-chip memory for each mesh."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

from jdml.compiler.costs.layout import Layout
from jdml.compiler.costs.roofline import Prediction
from jdml.plan.compiling.run import Compiled
from jdml.plan.planner import Plan
from jdml.plan.report.tables import MEMORY_CATEGORIES
from jdml.runtime.pictures import FONT, WIDTH, write_figure

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

_MAX_BARS = 8
_COLORS = ("#4477aa", "#66ccee", "#228833", "#ccbb44", "#ee6677", "#aa3377")


def draw(plan: Plan, file: str | Path) -> Figure:
    """Plots the best meshes, with the predicted step time on top and the memory below.

    Compiled meshes have a second bar with the compiler's figures. The line is the memory that a
    program may use.

    Args:
      plan: The plan.
      file: The output file; its extension determines the format.
    """
    from matplotlib.figure import Figure

    best = plan.ranked[:_MAX_BARS]
    figure = Figure(figsize=(WIDTH, 3 + 0.64 * len(best)), layout="constrained")
    above, below = figure.subfigures(2, 1, squeeze=False).flat
    times, memories = above.subplots(), below.subplots()
    _plot_times(times, best)
    _plot_memory(memories, plan, best)
    for half, panel in ((above, times), (below, memories)):
        panel.set_yticks(range(len(best)), [_label(p.layout) for p in best])
        panel.invert_yaxis()
        panel.tick_params(labelsize=FONT - 1)
        panel.spines[["top", "right"]].set_visible(False)
        half.legend(
            loc="outside lower center",
            ncols=2 if half is above else 3,
            fontsize=FONT - 1,
            frameon=False,
        )
    case = plan.case
    figure.suptitle(
        f"{case.summary.num_params / 1e9:.2f} billion parameters on {case.topology}\n"
        f"{case.summary.batch}, {case.algorithm.name}",
        fontsize=FONT + 1,
    )
    write_figure(figure, file, dpi=120)
    return figure


def _label(layout: Layout) -> str:
    pipelined = f"\n{layout.micro_batches} micro-batches" if layout.stage > 1 else ""
    return layout.mesh + pipelined


def _plot_times(panel: Axes, best: tuple[Prediction, ...]) -> None:
    components: dict[str, list[float]] = {
        "matmuls": [p.compute_seconds for p in best],
        "waiting for memory": [max(p.memory_seconds - p.compute_seconds, 0.0) for p in best],
        "waiting for overlapped exchanges": [
            max(p.hidden_seconds - max(p.compute_seconds, p.memory_seconds), 0.0) for p in best
        ],
        "exchanges without overlap": [p.exposed_seconds for p in best],
        "pipeline bubble": [p.bubble_seconds for p in best],
        "exchanges between slices": [p.slow_seconds for p in best],
    }
    _plot_stacked_bars(panel, components, range(len(best)), 0.7, 1e3)
    panel.set_xlabel("predicted time of a step, lower bound (ms)")


def _plot_memory(panel: Axes, plan: Plan, best: tuple[Prediction, ...]) -> None:
    compiled = {k: v for k, v in plan.compiled.items() if isinstance(v, Compiled)}
    positions: list[float] = []
    memories: list[Any] = []
    for index, prediction in enumerate(best):
        was_compiled = prediction.layout in compiled
        positions.append(index - 0.19 if was_compiled else index)
        memories.append(prediction.memory)
        if was_compiled:
            positions.append(index + 0.19)
            memories.append(compiled[prediction.layout].memory)
            end = (memories[-1].total / 1e9, index + 0.19)
            panel.annotate(" compiled", end, fontsize=FONT - 2, va="center")
    components = {
        name: [getattr(memory, name) for memory in memories] for name in MEMORY_CATEGORIES
    }
    _plot_stacked_bars(panel, components, positions, 0.36 if compiled else 0.7, 1e-9)
    panel.axvline(best[0].capacity / 1e9, color="black", linewidth=1, linestyle="--")
    panel.set_xlabel("GB per chip; dashed line: available memory")


def _plot_stacked_bars(
    panel: Axes, parts: dict[str, list[Any]], where: Any, height: float, scale: float
) -> None:
    """Draws stacked bars at the heights ``where``; invisibly thin parts get no legend entry."""
    starts = [0.0] * len(where)
    longest = max(map(sum, zip(*parts.values(), strict=True)))
    for (name, sizes), color in zip(parts.items(), _COLORS, strict=False):
        lengths = [scale * size for size in sizes]
        label = name if max(sizes) > longest / 500 else None
        panel.barh(list(where), lengths, height, left=starts, color=color, label=label)
        starts = [a + b for a, b in zip(starts, lengths, strict=True)]
