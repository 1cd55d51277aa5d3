"""Collects the inputs of ``jdml choose``, and records the source of each value.

A command-line option takes precedence over a value measured in an existing run, which takes
precedence over the default.
"""

from collections.abc import Mapping
from typing import Any, NamedTuple

from jdml.communicate import Link
from jdml.plan.choose.from_run import MeasuredRun
from jdml.runtime.wording import format_bytes

DEFAULTS: Mapping[str, Any] = {
    "workers": 8,
    "parameters": 1e8,
    "step_seconds": 1.0,
    "steps": 10_000,
    "task": "pre-training",
    "bandwidth": 1.0,
    "latency": 1.0,
    "gradient_bytes": 4,
}
"""The options of ``jdml choose`` that are assumed, unless they are given or a run shows them."""


class Assumption(NamedTuple):
    """A value, and a few words on its source."""

    value: Any
    source: str


def assumptions(given: Mapping[str, Any], run: MeasuredRun | None) -> dict[str, Assumption]:
    """Returns a value for each key of :data:`DEFAULTS`. In ``given``, None means unset."""
    assumed = {name: Assumption(value, "assumed") for name, value in DEFAULTS.items()}
    explicit = {
        name: Assumption(given[name], "given") for name in DEFAULTS if given[name] is not None
    }
    bandwidth = given["run_bandwidth"]
    if bandwidth is not None and (run is None or "step_seconds" in explicit):
        raise ValueError(
            "--run-bandwidth corrects the time of a step that is read from a run; give a run's "
            "folder and no --step-seconds, or leave it out."
        )
    return assumed | (_of_run(run, bandwidth) if run else {}) | explicit


def link_of(found: Mapping[str, Assumption]) -> Link:
    """Returns the network link, converting from milliseconds and Gbit/s."""
    return Link(found["latency"].value * 1e-3, found["bandwidth"].value * 1e9 / 8)


def _of_run(run: MeasuredRun, bandwidth: float | None) -> dict[str, Assumption]:
    values = {
        "parameters": run.parameters,
        "workers": run.workers if run.workers > 1 else None,
        "steps": run.steps,
        "task": "fine-tuning" if run.is_fine_tuning else None,
    }
    found = {name: Assumption(x, "from the run") for name, x in values.items() if x is not None}
    return found | {"step_seconds": _computing_seconds(run, bandwidth)}


def _computing_seconds(run: MeasuredRun, bandwidth: float | None) -> Assumption:
    """Returns the run's step time, minus communication if its ``bandwidth`` (Gbit/s) is known."""
    sent = format_bytes(run.step_bytes)
    if bandwidth is None:
        source = "from the run, with its per-worker batch size"
        if run.step_bytes:
            source = f"from the run, including the exchange of {sent} per step"
            source += "; --run-bandwidth subtracts it" if run.processes > 1 else ""
        return Assumption(run.step_seconds, source)
    exchange = 8 * run.step_bytes / (bandwidth * 1e9)
    if exchange >= run.step_seconds:
        raise ValueError(
            f"--run-bandwidth {bandwidth:g} would take {exchange:.3g} s for the {sent} of a step, "
            f"but the run's steps took {run.step_seconds:.3g} s; give the Gbit/s that the run had."
        )
    source = f"from the run, minus {exchange:.3g} s for sending {sent} per step"
    return Assumption(run.step_seconds - exchange, source)
