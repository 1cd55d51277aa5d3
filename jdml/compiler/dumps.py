"""Writes the jaxpr after each pass, and the pass's time, if ``JDML_DUMP_PASSES_TO`` names a folder.

Each traced program gets a numbered folder there, with one file per pass and ``times.txt``. The
planner's own traces are left out.

A pass on functions returns a wrapper that works only when it is traced, so passes run inside each
other. A pass's time therefore excludes that of the passes inside it. Its jaxpr comes from a second
trace, which leaves the program exactly as it is without the variable.
"""

import contextlib
import contextvars
import copy
import dataclasses
import functools
import itertools
import os
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import jax
from jax.extend.core import Jaxpr

from jdml.compiler.stages.staged_loss import StagedLoss
from jdml.tracing.call import trace_call
from jdml.tracing.walk import walk_equations

VARIABLE = "JDML_DUMP_PASSES_TO"

Function = Callable[..., Any]


@dataclasses.dataclass
class _Dump:
    """The folder of the program that is being traced, and the time that its passes have used."""

    folder: Path
    num_files: int = 0
    counted_seconds: float = 0.0

    @contextlib.contextmanager
    def measure(self) -> Iterator[Callable[[], float]]:
        """Yields a clock for the time in this block, without that in nested blocks."""
        start = time.perf_counter() - self.counted_seconds

        def get_own_seconds() -> float:
            return time.perf_counter() - self.counted_seconds - start

        yield get_own_seconds
        self.counted_seconds += get_own_seconds()

    def write(self, name: str, jaxpr: Jaxpr, seconds: float | None = None) -> None:
        file = f"{self.num_files:03d}_{name}.txt"
        self.num_files += 1
        (self.folder / file).write_text(f"{jaxpr}\n", "utf-8")
        num_equations = sum(1 for _ in walk_equations(jaxpr))
        duration = "" if seconds is None else f"{seconds:9.3f} s"
        with (self.folder / "times.txt").open("a", encoding="utf-8") as times:
            print(f"{file:<42}{num_equations:7d} equations{duration}", file=times)


_current: contextvars.ContextVar[_Dump | None] = contextvars.ContextVar("dump", default=None)


def as_program(function: Function, name: str) -> Function:
    """Gives each trace of a function that will be jitted a folder for the passes inside it."""
    root = os.environ.get(VARIABLE)
    if not root:
        return function
    observed = observe(function, "program")

    @functools.wraps(function)
    def program(*arguments: Any) -> Any:
        with _current.set(_Dump(_make_folder(root, name))):
            return observed(*arguments)

    return program


def _make_folder(root: str, name: str) -> Path:
    """Creates a folder with the next free number, so that no earlier dump is overwritten."""
    parent = Path(root).expanduser()
    if "://" not in root:
        with contextlib.suppress(OSError):
            parent.mkdir(parents=True, exist_ok=True)
    if not (parent.is_dir() and os.access(parent, os.W_OK)):
        raise ValueError(f"{VARIABLE}={root}: expected a local folder that can be written.")
    name = name.strip("<>")  # as in <lambda>
    if jax.process_count() > 1:
        name += f"_process_{jax.process_index()}"
    for number in itertools.count(len(os.listdir(parent))):
        folder = parent / f"{number:02d}_{name}"
        with contextlib.suppress(FileExistsError):
            folder.mkdir()
            break
    return folder


def wrap_in_passes[Settings](
    list_name: str,
    passes: Sequence[Callable[[Function, Settings], Function]],
    function: Function,
    settings: Settings,
) -> Function:
    """Applies a list of passes on functions, and observes the input and each pass that applies."""
    original = function
    function = observed_input = observe(function, f"{list_name}_input")
    for apply in passes:
        rewritten = apply(function, settings)
        if rewritten is not function:
            function = observe(rewritten, f"{list_name}_{apply.__name__}")
    return original if function is observed_input else function


def run_jaxpr_passes[Settings](
    list_name: str,
    passes: Sequence[Callable[[Any, Settings], Any]],
    traced: Any,
    settings: Settings,
) -> Any:
    """Applies a list of passes on ``traced.jaxpr``, and writes the input and each new jaxpr."""
    dump = _current.get()
    if dump is None:
        return functools.reduce(lambda traced, apply: apply(traced, settings), passes, traced)
    with dump.measure():
        dump.write(f"{list_name}_input", traced.jaxpr)
    for apply in passes:
        with dump.measure() as get_seconds:
            before, traced = traced, apply(traced, settings)
            if traced.jaxpr is not before.jaxpr:
                dump.write(f"{list_name}_{apply.__name__}", traced.jaxpr, get_seconds())
    return traced


def observe(function: Function, name: str) -> Function:
    """Returns an equivalent function that writes its jaxpr whenever a program calls it."""
    if not os.environ.get(VARIABLE):
        return function
    if isinstance(function, StagedLoss):
        # The step recognizes a pipeline by its class, so a subclass takes the place of a wrapper.
        kind = type(function)
        subclass = type(kind.__name__, (kind,), {"__call__": observe(kind.__call__, name)})
        pipeline = copy.copy(function)
        object.__setattr__(pipeline, "__class__", subclass)
        return pipeline

    @functools.wraps(function)
    def observed(*arguments: Any) -> Any:
        dump = _current.get()
        if dump is None:
            return function(*arguments)
        with dump.measure() as get_seconds:
            result = function(*arguments)
            seconds = get_seconds()
            with _current.set(None):
                jaxpr = trace_call(function, *arguments).jaxpr
            dump.write(name, jaxpr, seconds)
        return result

    return observed
