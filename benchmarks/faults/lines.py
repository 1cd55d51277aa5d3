"""Runs mistyped commands, which must print one line, exit with status 2, and write nothing."""

import contextlib
import dataclasses
import importlib
import io
import multiprocessing
import os
import random
import runpy
import sys
import types
import typing
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Literal, get_args, get_origin, get_type_hints

from jdml.recipes.options import Within

ROOT = Path(__file__).parents[2]
EXPERIMENTS = sorted(p.parent.name for p in ROOT.glob("experiments/*/config.py"))


def mistyped() -> list[tuple[str, list[str]]]:
    """``(script or module, arguments)``, with invalid values for every option."""
    found: list[tuple[str, list[str]]] = []
    for name in EXPERIMENTS:
        config = importlib.import_module(f"experiments.{name}.config").Config
        script = f"experiments/{name}/run.py"
        found += [(script, [option, value]) for option, value in _of(config, "--")]
        found += [(script, ["--stpes", "3"]), (script, ["--out"]), (script, ["surplus"])]
    found += [
        ("jdml", ["plan", *line.split()])
        for line in ("--chip nonsense", "--model nowhere", "--batch x", "--batch -1", "--nonsense")
    ]
    found += [
        ("jdml", ["checkpoint", *line.split()])
        for line in (
            "list",
            "list /nowhere",
            "show /nowhere --step x",
            "nonsense /tmp",
            "diff /tmp",
        )
    ]
    found += [
        ("jdml", ["launch", *line.split()])
        for line in ("-n 0 -- x.py", "-n x -- x.py", "-n 2 -- /nowhere.py", "-n 2", "--restarts -1")
    ]
    return found


def _of(config: Any, prefix: str) -> Iterator[tuple[str, str]]:
    hints = get_type_hints(config, include_extras=True)
    for field in dataclasses.fields(config):
        hint, name = hints[field.name], prefix + field.name.replace("_", "-")
        if dataclasses.is_dataclass(hint):
            yield from _of(hint, f"{name}.")
        else:
            yield from ((name, value) for value in _wrong_values(hint))


def _wrong_values(hint: Any) -> Iterator[str]:
    rules: tuple[Any, ...] = ()
    if get_origin(hint) in (typing.Union, types.UnionType):  # X | None
        hint = next(part for part in get_args(hint) if part is not type(None))
    if hasattr(hint, "__metadata__"):
        hint, *more = get_args(hint)
        rules = tuple(more)
    if hint is int:
        yield from ("x", "1.5")
    elif hint is float:
        yield from ("x", "nan", "inf")
    elif hint is Path and rules:
        yield from ("/dev/null/x", "hdfs://host/x")
    elif get_origin(hint) is Literal:
        yield "nonsense"
    for rule in rules:
        if isinstance(rule, Within) and rule.least > -1e300:
            yield str(int(rule.least) - 1)
        if isinstance(rule, Within) and rule.above > -1e300:
            yield str(rule.above)


def choose(number: int, seed: int = 0) -> list[tuple[str, list[str]]]:
    """Selects this many command lines, distributed over the commands."""
    lines = mistyped()
    random.Random(seed).shuffle(lines)
    return lines[:number]


def trial(target: str, arguments: list[str], scratch: Path) -> dict[str, Any]:
    """Runs the command in a fork; returns its status, and the defects of its output."""
    context = multiprocessing.get_context("forkserver")
    said, folder = scratch / "said.txt", scratch / "empty"
    folder.mkdir(exist_ok=True)
    process = context.Process(target=_run, args=(target, arguments, str(said), str(folder)))
    process.start()
    process.join(120)
    if process.is_alive():
        process.kill()
        return {"status": None, "said": "it was still running after two minutes"}
    left = [str(path.relative_to(folder)) for path in folder.rglob("*")]
    return {"status": process.exitcode, "said": said.read_text()[-1000:], "written": left}


def _run(target: str, arguments: list[str], said: str, folder: str) -> None:
    os.chdir(folder)
    sys.path.insert(0, str(ROOT))
    errors = io.StringIO()
    status: Any = 0
    with contextlib.redirect_stderr(errors), contextlib.redirect_stdout(io.StringIO()):
        try:
            if target.endswith(".py"):
                sys.argv = [target, *arguments]
                runpy.run_path(str(ROOT / target), run_name="__main__")
            else:
                sys.argv = [target, *arguments]
                runpy.run_module(target, run_name="__main__", alter_sys=True)
        except SystemExit as leaving:
            status = leaving.code
        except BaseException as error:
            status = 1
            errors.write(f"Traceback: {type(error).__name__}: {error}")
    Path(said).write_text(errors.getvalue())
    os._exit(status if isinstance(status, int) else 0 if status is None else 1)
