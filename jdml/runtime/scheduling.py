"""Sets a Linux scheduling policy that speeds up Gloo, the library for CPU collectives.

Gloo's thread polls again at once if it does not get a connection's lock. If it has just preempted
the holder of that lock, it spins for a whole time slice, and a small all-reduce takes milliseconds.
Under Linux's policy ``SCHED_BATCH``, a thread that wakes preempts no other. It still starts at once
on an idle core, and keeps its nice value and its share of the processor.
"""

import contextlib
import functools
import os
import sys

from jdml.runtime.switches import is_switched_on


@functools.cache  # run once, so that a policy that the user sets later is preserved
def prefer_batch_scheduling() -> None:
    """Moves this process's threads from Linux's default scheduling policy to ``SCHED_BATCH``.

    Threads and processes that start later inherit it. A thread with any other policy, as from
    ``chrt``, is unchanged. Nothing happens on other systems, with ``JDML_BATCH_SCHEDULING=0``, or
    if a sandbox rejects the change.
    """
    if sys.platform != "linux" or not is_switched_on("JDML_BATCH_SCHEDULING"):
        return
    with contextlib.suppress(OSError):  # /proc may be missing
        for thread in map(int, os.listdir("/proc/self/task")):
            with contextlib.suppress(OSError):  # the thread may have ended
                if os.sched_getscheduler(thread) == os.SCHED_OTHER:
                    os.sched_setscheduler(thread, os.SCHED_BATCH, os.sched_param(0))
