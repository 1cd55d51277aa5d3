"""Runs one program, and watches what JAX compiles and executes for it.

No entry point is asked for its step. The step is the executed program with the most matmuls, so the
figures describe what really ran, and the commands are measured like the rest.
"""

import collections
import contextlib
import sys
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any
from unittest import mock

import jax
import numpy as np
from jax._src import compiler
from jax._src.interpreters import pxla

from benchmarks.steps.models import TRACE_EVENT
from jdml import sharding

LOWERING_EVENT = "/jax/core/compile/jaxpr_to_mlir_module_duration"


class Watcher:
    """Counts a program's costs, and notes them after the first run of each executable."""

    def __init__(self) -> None:
        self.start = time.process_time()
        self.events: collections.Counter[str] = collections.Counter()
        self.compilations = 0
        self.xla_seconds = 0.0
        self.calls = 0
        self.first_runs: dict[Any, dict[str, Any]] = {}

    def count_event(self, event: str, *duration: float, **labels: Any) -> None:
        self.events[event] += 1

    def count_call(self, frame: Any, event: str, argument: Any) -> None:
        self.calls += 1

    def note_run(self, executable: Any) -> None:
        costs: dict[str, Any] = {
            "start_compilations": self.compilations,
            "start_lowerings": self.events[LOWERING_EVENT],
            "start_traces": self.events[TRACE_EVENT],
        }
        if self.calls:  # Counting them slows Python down, so the time would mislead.
            costs["start_calls"] = self.calls
        else:
            seconds = time.process_time() - self.start
            costs["start_seconds"] = round(seconds, 2)
            costs["start_seconds_by_kind"] = {
                "xla": round(self.xla_seconds, 2),
                "other": round(seconds - self.xla_seconds, 2),
            }
        self.first_runs.setdefault(executable, costs)

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        compile_with_xla = compiler.compile_or_get_cached
        execute = pxla.ExecuteReplicated.__call__  # Only later runs bypass it.

        def timed_compile(*args, **kwargs):
            self.compilations += 1
            start = time.process_time()
            try:
                return compile_with_xla(*args, **kwargs)
            finally:
                self.xla_seconds += time.process_time() - start

        def noted_execute(program, *args):
            results = jax.block_until_ready(execute(program, *args))
            self.note_run(program.xla_executable)
            return results

        jax.monitoring.register_event_listener(self.count_event)
        jax.monitoring.register_event_duration_secs_listener(self.count_event)
        with (
            mock.patch.object(compiler, "compile_or_get_cached", timed_compile),
            mock.patch.object(pxla.ExecuteReplicated, "__call__", noted_execute),
        ):
            yield


def measure(program: Callable[[], list], count_calls: bool) -> dict[str, Any]:
    """Returns a program's record. With ``count_calls``, its start has calls instead of seconds."""
    watcher = Watcher()
    if count_calls:
        threading.settrace(watcher.count_call)
        sys.settrace(watcher.count_call)
    with watcher.watching():
        losses = program()
    sys.settrace(None)

    step = max(watcher.first_runs, key=lambda run: run.get_hlo_text().count(" dot("))
    record = {"losses": [float(np.mean(np.asarray(loss, np.float64))) for loss in losses]}
    record |= describe(step)
    record |= watcher.first_runs[step]
    record["compilations"] = watcher.compilations
    return record


def describe(executable: Any) -> dict[str, Any]:
    """Returns one device's traffic and memory in a step, as if every branch ran."""
    sent = collections.Counter()
    counts = collections.Counter()
    for collective in sharding.collectives(executable.get_hlo_text()):
        sent[collective.kind] += sharding.bytes_per_axis([collective], unknown_count=1)[None]
        counts[collective.kind] += collective.count or 1
    stats = executable.get_compiled_memory_stats()  # as from memory_analysis()
    memory = {
        "arguments": stats.argument_size_in_bytes,
        "new_outputs": stats.output_size_in_bytes - stats.alias_size_in_bytes,
        "temporaries": stats.temp_size_in_bytes,
    }
    return {
        "sent_bytes": sum(sent.values()),
        "sent_bytes_by_kind": dict(sent),
        "collectives": sum(counts.values()),
        "collectives_by_kind": dict(counts),
        "memory_bytes": sum(memory.values()),
        "memory_bytes_by_kind": memory,
    }
