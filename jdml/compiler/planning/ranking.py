"""Predicts and ranks the layouts of a run, and suggests remedies if it needs too much memory."""

import dataclasses
from collections.abc import Sequence

from jdml.compiler.costs.layout import Layout
from jdml.compiler.costs.planned_run import PlannedRun
from jdml.compiler.costs.roofline import Prediction
from jdml.compiler.costs.search.mesh import MeshPreference, PredictedMeshes, search_mesh
from jdml.runtime.wording import format_bytes

_MAX_DOUBLINGS = 6
"""The maximum number of times that the chips are doubled to find a cluster on which a run fits."""


def rank_layouts(run: PlannedRun, only: Sequence[Layout] = ()) -> Sequence[Prediction]:
    """Predicts ``only`` or else all layouts, and sorts them by time, with those that fit first.

    Raises:
      ValueError: no layout is possible, or none fits. The message lists sizes and remedies.
    """
    search = search_mesh([PredictedMeshes(run.layouts(only), run.predict)], MeshPreference())
    if search.best is None:
        raise ValueError(_explain_no_fit(run, search.smallest))
    return search.ranked


def _explain_no_fit(run: PlannedRun, smallest: Prediction) -> str:
    excess_bytes = smallest.memory.total - smallest.capacity
    excess = f"{excess_bytes:,} bytes" if run.has_commands else format_bytes(excess_bytes)
    return (
        f"{run.summary.num_params:,} parameters fit on no mesh of {run.topology} with "
        f"{run.summary.batch}: {smallest.layout} needs the least memory, "
        f"{format_bytes(smallest.memory.total)} per chip, {excess} "
        f"more than the available {format_bytes(smallest.capacity)}. "
        f"{run.largest_arrays(smallest.layout)}What would help: {suggest_remedies(run, smallest)}"
    )


def suggest_remedies(
    run: PlannedRun,
    current: Prediction,
    measured_bytes: float | None = None,
    failed_counts: Sequence[int] = (),
    known_remedies: Sequence[str] = (),
) -> str:
    """Returns text that lists ways to save memory, starting with those that make the run fit.

    ``measured_bytes`` is the compiler's figure for a chip, if there is one. Savings are scaled up
    if it exceeds the prediction ``current``. Command-line options are suggested only for a model
    that jdml's commands can train (``run.has_commands``). ``failed_counts`` are numbers of
    micro-batches that the compiler has shown to be too few, whatever the estimate says.
    ``known_remedies`` are changes that the caller has found to be enough.
    """
    memory, layout = current.memory, current.layout
    sufficient = list(known_remedies)
    partial: list[str] = []
    state_bytes = memory.parameters + memory.gradients + memory.optimiser
    if state_bytes > current.capacity and run.has_commands:
        partial.append("adapters in place of all weights (jdml finetune --dry-run counts them)")
    for change, smaller_run in run.smaller_runs(layout):
        if getattr(smaller_run, "accumulate", 1) in failed_counts:
            sufficient.append("a smaller batch")
        elif smaller_run.refusal(layout) is None:
            changed = smaller_run.predict(layout)
            if (saved_bytes := memory.total - changed.memory.total) > 0:
                enough = ", which is enough" if changed.fits and not current.fits else ""
                # Estimates for an arbitrary loss are less accurate than for the built-in decoder.
                if enough and not run.has_commands:
                    enough += " by the estimate"
                scale_up = max((measured_bytes or 0) / memory.total, 1)
                remedy = f"{change} (saves {format_bytes(saved_bytes * scale_up)}{enough})"
                (sufficient if enough else partial).append(remedy)
    larger = None if current.fits else _find_larger_topology(run)
    (sufficient if larger else partial).append(
        f"more chips ({f'it fits on {larger}; ' if larger else ''}parameters, gradients and "
        f"optimizer take about {format_bytes(state_bytes)} per chip"
        f"{_describe_model_axes(run, layout)})"
    )
    if run.topology.is_gpu and not run.topology.devices:  # Attached GPUs have a fixed limit.
        option = "--memory-share (jdml train and finetune take 0.9 of a GPU)"
        partial.append(f"a larger {option if run.has_commands else 'memory_share'}")
    if not (sufficient or current.fits):
        size = (
            format_bytes(measured_bytes)
            if measured_bytes
            else f"about {format_bytes(memory.total)}"
        )
        sufficient.append(f"chips with room for {size} (no other change is enough by itself)")
    return "; ".join([*sufficient, *partial])


def _find_larger_topology(run: PlannedRun) -> str | None:
    """Doubles the chips until a mesh without a pipeline fits, and describes it; None on failure."""
    for _ in range(_MAX_DOUBLINGS):
        run = dataclasses.replace(run, topology=run.topology.doubled())  # type: ignore[type-var]
        try:
            layouts = run.layouts()
        except ValueError:  # The batch is too small for this number of chips.
            return None
        for layout in layouts:
            if layout.stage == 1 and not run.refusal(layout) and run.predict(layout).fits:
                return f"{run.topology} with {layout}"
    return None


def _describe_model_axes(run: PlannedRun, layout: Layout) -> str:
    """Returns a clause such as ``, sharded over fsdp=8 × model=2``, if any axis shards weights."""
    names = ["stage", "fsdp", "expert", "model"]
    if not run.has_commands:  # Only jdml's decoder, which has commands, replicates over `seq`.
        names.append("seq")
    axes = [f"{name}={size}" for name, size in layout.sizes.items() if name in names and size > 1]
    return f", sharded over {' × '.join(axes)}" if axes else ""
