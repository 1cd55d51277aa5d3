"""The report of ``--dry-run``: the memory of each phase and the traffic of a step."""

import math
from collections import Counter
from collections.abc import Collection
from typing import Any

from jdml.communicate.topology.mix import ROUND
from jdml.compiler.costs.compiled.program import count_device_bytes
from jdml.recipes.layout import DeviceLayout
from jdml.recipes.preflight.memory import MemoryProfile, working_bytes
from jdml.runtime.wording import format_bytes
from jdml.sharding import bytes_per_axis, collectives
from jdml.sharding.paths import leaves_with_paths
from jdml.sharding.programs.unreadable import describe_if_readable
from jdml.train import TrainState
from jdml.train.loss_scale import BRANCH as FINITE


def dry_run(profile: MemoryProfile) -> list[str]:
    """Returns reports on per-device memory and per-step traffic, without allocating weights.

    Raises:
      ValueError: the compiler rejects the step, because it does not fit in a device's memory.
    """
    if profile.compiled is None:
        raise ValueError(f"The compiler rejects the step as too large; {profile.layout.remedy}.")
    memory = describe_if_readable("The memory of a device", lambda: [_memory(profile)])
    traffic = describe_if_readable(
        "What a step sends", lambda: [_traffic(profile.compiled, profile.state, profile.layout)]
    )
    return memory + traffic


def _memory(profile: MemoryProfile) -> str:
    budget = profile.layout.memory_budget
    sizes = profile.of_training()
    sizes |= {"samples": profile.samples} if profile.prompts else {}
    trained, optimizer = map(count_device_bytes, (profile.state.params, profile.state.opt_state))
    working = working_bytes(profile.compiled)
    inputs_label = "frozen parameters and batch" if profile.program.frozen else "batch"
    parts = {
        "trained parameters": trained,
        "state of optimizer and method": optimizer,
        inputs_label: max(profile.step - working - trained - optimizer, 0),
        "gradients, activations and temporaries": working,
    }
    breakdown = "; ".join(f"{name} {format_bytes(size)}" for name, size in parts.items())
    lines = [
        f"Memory of a device, which has {format_bytes(budget.limit)}, of which a run should fill "
        f"at most {format_bytes(budget.usable)}:"
    ]
    for name, size in sizes.items():
        figure = format_bytes(size) if math.isfinite(size) else "?"
        verdict = (
            "  does not fit"
            if size > min(budget.limit, profile.layout.max_bytes)
            else "  may not fit"
            if size > budget.usable
            else ""
        )
        lines.append(
            f"  {name:12}{figure:>9}{verdict}" + (f"  ({breakdown})" if name == "step" else "")
        )
    return "\n".join(lines)


def _traffic(program: Any, state: TrainState, layout: DeviceLayout) -> str:
    """Reports the bytes sent in each kind of step, counted like the ``bytes_sent`` metric."""
    ops = [op for op in collectives(program, layout.mesh) if op.axes]
    # Keep the conditionals whose branch the optimizer state records, as `branch.<name>`.
    logged = {path.rpartition("/branch.")[2] for path, _ in leaves_with_paths(state.opt_state)}
    names = logged & {name for op in ops for name, _ in op.branches}
    lines = []
    for kind, taken in kinds_of_steps(names).items():
        sent: Counter[str] = Counter()
        # Assume that the tokens routed to experts fit in the first exchange.
        branches = taken | {"experts_overflow": 0}
        for axes, size in bytes_per_axis(ops, unknown_count=1, taken=branches).items():
            assert axes is not None
            where = "to other workers" if layout.workers in axes else f"over {' and '.join(axes)}"
            sent[where] += size
        parts = "; ".join(f"{format_bytes(size)} {where}" for where, size in sent.most_common())
        lines.append(f"Bytes that a device sends in {kind}: {parts or 'none'}")
    return "\n".join(lines)


def kinds_of_steps(names: Collection[str]) -> dict[str, dict[str, int]]:
    """Returns ``{description: {conditional's name: branch index}}`` for each kind of step.

    Some training methods communicate only in certain steps, inside named conditionals. ``names``
    lists the conditionals of the compiled step.
    """
    # Every round of a changing graph sends as much as the first, and a skipped step sends less.
    fixed = {name: index for name, index in {ROUND: 0, FINITE: 1}.items() if name in names}
    exchanges = sorted(set(names) - fixed.keys())
    all_off, all_on = (fixed | dict.fromkeys(exchanges, index) for index in (0, 1))
    if not exchanges:
        return {"a step": all_off}
    if "one_bit_adam" in names:
        return {"a step of the warm-up": all_off, "a compressed step": all_on}
    if (variance := "zero_one_adam.variance") in names:
        kinds = {"a step that updates the variance": all_on}
        kinds["a compressed step"] = all_on | {variance: 0}
        return kinds | ({"a step between rounds": all_off} if len(exchanges) > 1 else {})
    if all(name.startswith("streaming_diloco.") for name in exchanges):  # fragments take turns
        return {"a step between rounds": all_off} | {
            f"a step that ends a round of fragment {name.partition('.')[2]}": all_off | {name: 1}
            for name in exchanges
        }
    return {"a step between rounds": all_off, "a step that ends a round": all_on}
