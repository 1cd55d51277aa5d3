"""The results as a table in Markdown."""

from collections import Counter
from collections.abc import Sequence
from typing import Any

Result = dict[str, Any]


def table(results: Sequence[Result]) -> str:
    """One row for each part of the campaign, with its failures."""
    rows = ["| what was done | how often | result |", "|---|---|---|"]
    rows += [*_kills(results), *_loops(results)]
    rows += [*_files(results), *_lines(results), *_hangs(results)]
    for result in _of(results, "cost"):
        rows.append(
            f"| a checkpoint every 100 steps of the main job | {result['save']:.2f} processor "
            f"seconds each | {result['share']:.1%} of the steps' own |"
        )
    return "\n".join(rows) + "\n"


def faults(results: Sequence[Result]) -> list[Result]:
    """The results that are not as expected."""
    return [result for result in results if not _good(result)]


def _good(result: Result) -> bool:
    if result["part"] in ("kills", "loops"):
        return bool(result["same"]) and not result["strange"]
    if result["part"] == "files":
        return (
            not result["wrong"] and result["saves"] is True and isinstance(result["restored"], int)
        )
    if result["part"] == "lines":
        few = 0 < len(result["said"].strip().splitlines()) <= 2
        return result["status"] == 2 and few and not result["written"]
    if result["part"] == "hangs":
        return bool(result["ended"] and result["status"] and result["named"])
    return True


def _of(results: Sequence[Result], part: str) -> list[Result]:
    return [result for result in results if result["part"] == part]


def _kills(results: Sequence[Result]) -> list[str]:
    rows = []
    kills = _of(results, "kills")
    for place, count in dict.fromkeys((r["place"], r["count"]) for r in kills):
        runs = [r for r in kills if (r["place"], r["count"]) == (place, count)]
        signals = Counter(kill[0] for r in runs for kill in r["kills"])
        said = " and ".join(f"{n} {name}" for name, n in sorted(signals.items()))
        where = "a disk" if place == "disk" else f"{place}://"
        who = "one process" if count == 1 else f"{count} processes"
        same = sum(bool(r["same"]) for r in runs)
        rows.append(
            f"| {who} killed, on {where} | {said} | {same} of {len(runs)} runs end in the same "
            "bits as an undisturbed one, with every step logged once |"
        )
    return rows


def _loops(results: Sequence[Result]) -> list[str]:
    runs = _of(results, "loops")
    if not runs:
        return []
    kills = [kill for run in runs for kill in run["kills"]]
    signals = Counter(name for name, _, _ in kills)
    phases = Counter(f"in {phase}" for _, phase, _ in kills)
    counts = ", ".join(f"{count} {name}" for name, count in (signals + phases).items())
    same = sum(run["same"] for run in runs)
    return [
        f"| a custom loop of two processes killed | {counts} | {same} of {len(runs)} runs export "
        "the same bytes as an undisturbed one |"
    ]


def _files(results: Sequence[Result]) -> list[str]:
    files = _of(results, "files")
    if not files:
        return []
    wrong, stuck = sum(r["wrong"] for r in files), sum(r["saves"] is not True for r in files)
    none = sum(not isinstance(r["restored"], int) for r in files)
    return [
        f"| a file of a checkpoint damaged, cut or lost | {len(files)} | {wrong} restored wrongly, "
        f"{none} not restored from another step, {stuck} kept the run from saving |"
    ]


def _lines(results: Sequence[Result]) -> list[str]:
    lines = _of(results, "lines")
    bad = sum(not _good(r) for r in lines)
    if not lines:
        return []
    return [
        f"| a mistyped command line | {len(lines)} | {len(lines) - bad} end with status 2, one "
        "line and nothing written |"
    ]


def _hangs(results: Sequence[Result]) -> list[str]:
    rows, hangs = [], _of(results, "hangs")
    for what, limit in dict.fromkeys((r["what"], r["limit"]) for r in hangs):
        runs = [r for r in hangs if (r["what"], r["limit"]) == (what, limit)]
        ended, named = sum(r["ended"] for r in runs), sum(r["named"] for r in runs)
        longest = max(r["seconds"] for r in runs)
        rows.append(
            f"| one of two processes {what}, with a limit of {limit:g} s | {len(runs)} | {ended} "
            f"end, after {longest:.0f} s at most; {named} name the process |"
        )
    return rows
