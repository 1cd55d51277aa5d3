"""Traces some steps with JAX's profiler, which records the operations on host and devices."""

import contextlib
import itertools
import os
from collections.abc import Callable, Iterator
from typing import Any

import jax

from jdml.runtime.storage import staged

WARMUP_CALLS = 2
"""Number of calls before the trace starts; these load the program and fill caches."""


@contextlib.contextmanager
def profile_calls(
    call: Callable[..., Any], folder: str | os.PathLike[str] | None, num_calls: int = 3
) -> Iterator[Callable[..., Any]]:
    """Yields a wrapper of ``call`` that profiles ``num_calls`` calls, starting with the third.

    Nothing is recompiled. The folder then contains a trace for TensorBoard (``pip install xprof``)
    and, below ``plugins/profile``, ``perfetto_trace.json.gz`` for https://ui.perfetto.dev. Every
    process but the first writes to a subfolder, such as ``process_1``.

    Args:
      call: A function that returns arrays.
      folder: Folder for the trace; ``None`` disables tracing.
      num_calls: Number of calls to trace, >= 1.
    """
    if folder is None:
        yield call
        return
    counter = itertools.count()
    with staged(folder) as root, contextlib.ExitStack() as tracing:
        # JAX names a trace by the time and the host, so processes would write to the same file.
        trace_dir = os.path.join(root, f"process_{rank}") if (rank := jax.process_index()) else root

        def run(*args: Any, **keywords: Any) -> Any:
            number = next(counter)
            if number == WARMUP_CALLS:
                tracing.enter_context(jax.profiler.trace(trace_dir, create_perfetto_trace=True))
            with jax.profiler.StepTraceAnnotation("step", step_num=number):
                result = call(*args, **keywords)
            if number == WARMUP_CALLS + num_calls - 1:
                jax.block_until_ready(result)
                tracing.close()
            return result

        yield run
