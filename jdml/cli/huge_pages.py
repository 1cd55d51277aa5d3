"""Starts the training commands with memory in huge pages.

On CPUs XLA allocates the temporary arrays of every step anew. In pages of 4 kB, their page faults
can take a third of a step. glibc asks Linux for pages of 2 MB if ``GLIBC_TUNABLES`` says so, but it
reads this variable only when a process starts. A value of the user's, such as
``glibc.malloc.hugetlb=0``, is kept.
"""

import contextlib
import os
import sys
from collections.abc import Mapping
from pathlib import Path

_TUNABLE = "glibc.malloc.hugetlb"
_MODE = Path("/sys/kernel/mm/transparent_hugepage/enabled")


def with_huge_pages(environment: Mapping[str, str]) -> dict[str, str]:
    """The variables for a process with huge pages; unchanged if they would have no effect."""
    tunables = environment.get("GLIBC_TUNABLES", "")
    if _TUNABLE in tunables or not _given_on_request():
        return dict(environment)
    return {**environment, "GLIBC_TUNABLES": f"{tunables}:{_TUNABLE}=1".removeprefix(":")}


def restart_with_huge_pages() -> None:
    """Replaces this process by the same command line, if that gives it huge pages.

    The process keeps its id and its standard streams.
    """
    environment, arguments = with_huge_pages(os.environ), sys.argv[1:]
    # The arguments differ if another program, which must not run twice, has called the command.
    if environment != os.environ and sys.orig_argv[-len(arguments) :] == arguments:
        with contextlib.suppress(OSError):
            os.execve(sys.executable, [sys.executable, *sys.orig_argv[1:]], environment)


def _given_on_request() -> bool:
    """Whether Linux gives huge pages only to programs that ask for them."""
    try:
        return "[madvise]" in _MODE.read_text()
    except OSError:
        return False
