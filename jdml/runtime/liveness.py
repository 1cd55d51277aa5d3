"""Checks whether the process that holds a lease has exited, if that can be known for certain.

A matching host name does not prove that a PID is local: containers often share a host name but have
separate PID namespaces. If a process is not known to have exited, the caller must watch for its
heartbeat instead.
"""

import contextlib
import os
from pathlib import Path


def pid_namespace() -> str | None:
    """Returns an identifier for this boot and PID namespace; None on systems other than Linux."""
    with contextlib.suppress(OSError):
        boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
        return f"{boot} {os.readlink('/proc/self/ns/pid')}"
    return None


def has_ended(pid: int, namespace: str | None) -> bool:
    """Whether the process with this id and :func:`pid_namespace` is known to have ended."""
    if namespace is None or namespace != pid_namespace():
        return False
    try:
        os.kill(pid, 0)  # sends nothing; /proc may hide the processes of other users
        # A process keeps its id, in state Z, until its parent has waited for it.
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "Z"
    except OSError as error:
        return isinstance(error, ProcessLookupError)
