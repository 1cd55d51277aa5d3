"""The protocol by which islands agree on rounds. It uses no device, so tests can simulate it.

Each island uploads a change to the store. One island commits the round, and all apply the accepted
changes to their copies of the global model. The *open* round is the one after the last applied
round.

In a *sharded* merge, the islands in ``Record.mergers``, the *mergers*, each average some of the
parts for all others. Otherwise every island merges all parts.

``joining`` runs once, at an island's start. After that, ``member`` runs five components:

================  ================================================  ============================
component         its job                                           what it reads of the others
================  ================================================  ============================
SyncScheduler     tells the training when to send and to update     ``RoundSync.current``
Sender            encodes, uploads and announces a change           what the scheduler submits
RoundSync         commits rounds (``committer``, ``policy``), and   ``Sender.offer``
                  applies them (``inbox``, ``merge``)
ModelArchive      stores global models, and removes old objects     ``RoundSync.current``
HeartbeatWriter   writes the heartbeat                              all of them, for display
================  ================================================  ============================

One thread drives each component. It publishes a value by replacing an attribute, and never modifies
the value afterwards, so there are no locks. Its *activity* is a function that does what can be done
now, and returns the seconds after which to call it again. An activity never sleeps.
"""

import dataclasses
from collections.abc import Callable

from jdml.islands.island import Clock, Island, Log
from jdml.islands.job import Job


@dataclasses.dataclass(frozen=True)
class Context:
    """The settings and services that all components of an island share.

    Attributes:
      incarnation: Counts the starts of an island of this name, from 1. The store calls it ``life``.
      num_steps: The job's length, as this island knows it.
      wake: Is called when an activity, or the training, has something new to do.
    """

    job: Job
    island: Island
    clock: Clock
    incarnation: int
    num_steps: int
    log: Log = print
    wake: Callable[[], object] = lambda: None


def per_sweep(estimate: float, seconds: float, share: float) -> float:
    """Updates a moving average of seconds per sweep with a round over ``share`` of the model."""
    return (1 - share) * estimate + seconds if estimate else seconds / share
