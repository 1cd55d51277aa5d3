"""Workers: their computations and messages, independent of the backend that runs them."""

from jdml.communicate.pace.workers.algorithms import AdmmWorker, ElasticWorker, SgdWorker
from jdml.communicate.pace.workers.base import (
    Compute,
    OptaxTask,
    ProximalTerm,
    Pull,
    Push,
    Run,
    StatefulTask,
    Task,
    Worker,
)

__all__ = [
    # Not in the reference, which shows some of them in jdml.communicate.pace
    "AdmmWorker",
    "ElasticWorker",
    "SgdWorker",
    "Compute",
    "OptaxTask",
    "ProximalTerm",
    "Pull",
    "Push",
    "Run",
    "StatefulTask",
    "Task",
    "Worker",
]
