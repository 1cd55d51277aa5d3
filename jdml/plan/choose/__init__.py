"""Finds the fastest distributed training method for a given network: ``jdml choose``.

Times come from models (:func:`jdml.communicate.collective_cost` and a simulation of stragglers).
Losses were measured in this repository's benchmarks and experiments (``measured``).
"""

from jdml.plan.choose.rank import Estimate, Setting, best, rank

__all__ = [
    # Not in the reference: what the command calls
    "rank",
    "best",
    "Setting",
    "Estimate",
]
