"""Kills, damages, mistypes and suspends runs, and reports the results.

python -m benchmarks.faults --help

Completed tests are stored in ``results.jsonl`` and not repeated, so the program can be interrupted
and restarted at any time.
"""

import contextlib
import dataclasses
import json
import os
import signal
import sys
import tempfile
import warnings
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Annotated, Any, Literal

import tyro

from benchmarks.faults import files, hangs, lines, loop, table
from benchmarks.faults.kills import PLACES, Processes, campaign, undisturbed
from benchmarks.faults.loop_kills import LoopRun
from benchmarks.faults.tiny import outcome
from benchmarks.harness.emulator import emulators, stay_alone
from jdml.recipes.options import Count, CountOrNone, Folder, Options, Positive, run
from jdml.runtime.storage import as_path, remove, replace_text

Part = Literal["kills", "loops", "files", "lines", "hangs", "cost"]
Place = Literal["disk", "gs", "s3"]
Result = dict[str, Any]


@dataclasses.dataclass(frozen=True)
class Config(Options):
    """Kills, damages, mistypes and suspends runs; the same command continues a campaign."""

    out: Folder = Path("runs/faults")
    """Folder for the results."""
    parts: Annotated[tuple[Part, ...], tyro.conf.UseAppendAction] = ()
    """Tests to run; by default all."""
    places: Annotated[tuple[Place, ...], tyro.conf.UseAppendAction] = ()
    """Where the killed runs save; by default on a disk and in emulated buckets, gs:// and s3://."""
    processes: Annotated[tuple[Literal[1, 2], ...], tyro.conf.UseAppendAction] = ()
    """Number of processes of the killed runs; by default one and two."""
    kills: CountOrNone = 20
    """Number of killed processes for each place, with one process and with two."""
    loops: Count = 3
    """Number of killed custom loops for each method; each is killed up to six times."""
    grace: Positive = 60.0
    """Seconds that a killed run has to save and end; a busy machine needs more."""
    files: Count = 500
    """Number of damaged files."""
    lines: Count = 150
    """Number of mistyped command lines."""
    hangs: Count = 10
    """Number of processes that hang, in the ways of ``benchmarks/faults/hangs.py``."""
    limit: Positive = 10.0
    """Seconds until a process that hangs is given up; a busy machine needs more."""


def main(config: Config) -> None:
    """Runs all remaining tests, then prints the table."""
    if _needs_buckets(config):
        stay_alone()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # so that the emulators also end
    os.environ.setdefault("JAX_COMPILATION_CACHE_DIR", str(config.out.absolute() / "programs"))
    config.out.mkdir(parents=True, exist_ok=True)
    log = config.out / "results.jsonl"
    results = [json.loads(x) for x in log.read_text().splitlines()] if log.exists() else []
    parts: dict[str, Callable[..., Iterator[Result]]] = {
        "lines": _lines,
        "kills": _kills,
        "loops": _loops,
        "files": _files,
        "hangs": _hangs,
        "cost": _cost,
    }
    for name in config.parts or parts:
        known = [result for result in results if result["part"] == name]
        with tempfile.TemporaryDirectory(
            prefix=f"{name}-", dir=config.out, ignore_cleanup_errors=True
        ) as scratch:
            for result in parts[name](config, Path(scratch), known):
                results.append({"part": name, **result})
                with log.open("a") as file:
                    file.write(json.dumps(results[-1]) + "\n")
                if table.faults(results[-1:]):
                    print(json.dumps(results[-1]), flush=True)
    replace_text(config.out / "table.md", table.table(results))
    print(table.table(results))
    sys.exit(1 if table.faults(results) else 0)


def _needs_buckets(config: Config) -> bool:
    return "kills" in (config.parts or ("kills",)) and set(config.places or PLACES) != {"disk"}


def _kills(config: Config, scratch: Path, known: list[Result]) -> Iterator[Result]:
    processes = Processes(scratch)
    with emulators() if _needs_buckets(config) else contextlib.nullcontext():
        for place in config.places or PLACES:
            for count in config.processes or (1, 2):
                mine = [r for r in known if (r["place"], r["count"]) == (place, count)]
                done = sum(len(r["kills"]) for r in mine)
                if done >= config.kills:
                    continue
                base = str(scratch) if place == "disk" else f"{place}://bucket"
                if count == 1:  # several processes on CPUs use no compilation cache
                    undisturbed(processes, f"{base}/first-{count}", count)
                expected, seconds = undisturbed(processes, f"{base}/whole-{count}", count)
                while done < config.kills:
                    folder, seed = f"{base}/run-{count}-{len(mine)}", len(mine)
                    found = campaign(processes, folder, count, seconds, seed, config.grace)
                    done += len(found["kills"])
                    same = outcome(folder) == expected
                    mine.append({"place": place, "count": count, "same": same, **found})
                    yield mine[-1]
                    if same:
                        remove(as_path(folder))


def _loops(config: Config, scratch: Path, known: list[Result]) -> Iterator[Result]:
    processes = Processes(scratch, loop.train)
    for method in loop.METHODS:
        done = sum(result["method"] == method for result in known)
        if done >= config.loops:
            continue
        reference = LoopRun(processes, scratch / method, method).run_undisturbed()
        for seed in range(done, config.loops):
            killed = LoopRun(processes, scratch / f"{method}-{seed}", method)
            yield {"method": method, **killed.run_with_kills(reference, seed, config.grace)}


def _files(config: Config, scratch: Path, known: list[Result]) -> Iterator[Result]:
    files.prepare(scratch / "whole")
    for seed in range(len(known), config.files):
        yield files.trial(scratch / "whole", scratch, seed)


def _lines(config: Config, scratch: Path, known: list[Result]) -> Iterator[Result]:
    Processes(scratch)  # imports the packages of all commands once
    done = {(r["command"], *r["arguments"]) for r in known}
    for target, arguments in lines.choose(config.lines):
        if (target, *arguments) not in done:
            result = lines.trial(target, arguments, scratch)
            yield {"command": target, "arguments": arguments, **result}


def _hangs(config: Config, scratch: Path, known: list[Result]) -> Iterator[Result]:
    if len(known) >= config.hangs:
        return
    processes = Processes(scratch)
    whole = scratch / "whole"
    undisturbed(processes, str(whole), 2)
    for number in range(len(known), config.hangs):
        yield hangs.trial(processes, whole, scratch / f"run-{number}", number, config.limit)


def _cost(config: Config, scratch: Path, known: list[Result]) -> Iterator[Result]:
    from benchmarks.faults import cost

    if not known:
        yield cost.measure()


if __name__ == "__main__":
    warnings.filterwarnings("ignore", "os.fork", RuntimeWarning)
    run(main, Config)
