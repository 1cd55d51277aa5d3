"""The error that a job of :mod:`jdml.recipes` raises when a signal stops it."""

# The modules hold what the stages pass on: the options of both commands, and the resolved job.

from jdml.train import STOPPED

__all__ = ["StoppedError"]


class StoppedError(RuntimeError):
    """Ctrl-C or SIGTERM has stopped a run after a checkpoint; the same call continues it."""

    exit_status = STOPPED
    is_orderly = True
