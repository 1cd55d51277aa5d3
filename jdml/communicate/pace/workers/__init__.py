"""Workers: their computations and messages, independent of the backend that runs them."""

from jdml.communicate.pace.workers.base import Compute, Pull, Push, Run

__all__ = [
    # Not in the reference: for writing a worker
    "Compute",
    "Pull",
    "Push",
    "Run",
]
