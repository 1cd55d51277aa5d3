"""Compares the results of a run with the record."""

import statistics

from benchmarks.planning.decisions.measure import Result
from benchmarks.planning.decisions.programs import PROGRAMS, Program

TOLERANCE = 1.02

Pairs = dict[str, tuple[Result, Result]]
"""The recorded and the new result of each program."""


def find_regressions(program: Program, before: Result, after: Result) -> list[str]:
    """Names each way in which the new result is worse than the recorded one."""
    if after.error:
        return [] if before.error else ["no longer fits" if before.fits else "no longer runs"]
    flags = []
    if not after.has_savings and after.compilations > _count_allowed_compilations(before):
        flags.append("compiled more than once without savings")
    if before.error:
        return flags
    if before.fits and not after.fits:
        flags.append("no longer fits")
    if before.fits or not after.fits:  # A step that was too large may become slower to fit.
        flags += _compare_costs(before, after)
    if program.exchange != "exact" and after.mesh.get("data") != before.mesh.get("data"):
        flags.append("another data size")
    return flags


def _count_allowed_compilations(before: Result) -> int:
    """Returns 1, unless the recorded step without savings needed more, as to replace its mesh."""
    return 1 if before.error or before.has_savings else before.compilations


def _compare_costs(before: Result, after: Result) -> list[str]:
    if before.milliseconds is not None and after.milliseconds is not None:
        return ["slower"] if after.milliseconds > TOLERANCE * before.milliseconds else []
    flags = []
    if after.flops > TOLERANCE * before.flops:
        flags.append("more FLOPs")
    if after.sent_bytes > TOLERANCE * before.sent_bytes:
        flags.append("more bytes sent")
    return flags


def describe_plan(result: Result) -> str:
    if result.error:
        return f"refused ({result.error[:50]}…)"
    parts = [" ".join(f"{axis}={size}" for axis, size in result.mesh.items())]
    if result.micro_batches > 1:
        parts.append(f"{result.micro_batches} micro-batches")
    if result.remat:
        parts.append(f"remat {result.remat}")
    if result.chunks > 1:
        parts.append(f"{result.chunks} chunks")
    if result.attention:
        parts.append(result.attention)
    if not result.fits:
        parts.append("too large")
    return ", ".join(parts)


def _describe_figures(result: Result) -> dict[str, str]:
    figures = {"compilations": str(result.compilations)}
    if result.error:
        return figures
    if result.milliseconds is None:
        figures["MB"] = f"{result.peak_bytes / 1e6:.1f}"
        figures["GFLOP"] = f"{result.flops / 1e9:.2f}"
        figures["MB sent"] = f"{result.sent_bytes / 1e6:.1f}"
    else:
        figures["GB"] = f"{result.peak_bytes / 1e9:.2f}"
        figures["ms"] = f"{result.milliseconds:.2f}"
    return figures


def format_row(name: str, before: Result, after: Result) -> str:
    """Returns a program's line, which shows what has changed as ``before → after``."""
    old_figures = _describe_figures(before)
    cells = []
    for unit, figure in _describe_figures(after).items():
        cells.append(f"{_format_change(old_figures.get(unit, '-'), figure)} {unit}")
    if before.milliseconds and after.milliseconds and before.milliseconds != after.milliseconds:
        cells[-1] += f" ({after.milliseconds / before.milliseconds - 1:+.1%})"
    cells.append(_format_change(describe_plan(before), describe_plan(after)))
    for flag in find_regressions(PROGRAMS[name], before, after):
        cells.append(flag.upper())
    return f"{name:<32}{after.planning_seconds:>4.0f} s | {' | '.join(cells)}"


def _format_change(before: str, after: str) -> str:
    return after if before == after else f"{before} → {after}"


def summarize(pairs: Pairs) -> tuple[list[str], bool]:
    """Returns the lines below the rows, and whether anything has become worse."""
    flagged = []
    old_counts = []
    new_counts = []
    for name, (before, after) in pairs.items():
        if find_regressions(PROGRAMS[name], before, after):
            flagged.append(name)
        if before.has_savings:
            old_counts.append(before.compilations)
            new_counts.append(after.compilations)
    lines = [" ".join([f"flagged: {len(flagged)} of {len(pairs)}", *flagged])]
    if not old_counts:
        return lines, bool(flagged)
    old_median = statistics.median(old_counts)
    new_median = statistics.median(new_counts)
    lines.append(
        f"compilations of the {len(old_counts)} programs with savings in the record: "
        f"median {old_median:g} → {new_median:g}, total {sum(old_counts)} → {sum(new_counts)}"
    )
    return lines, bool(flagged) or new_median > old_median
