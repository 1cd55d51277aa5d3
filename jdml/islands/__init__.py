"""Trains one model on *islands*: independent runs that communicate through a folder or a bucket.

Islands may join and leave at any time. Each takes local steps and uploads a *change*, the
compressed difference of its weights (a pseudo-gradient, as in DiLoCo), to the shared *store*. A
*round* merges the changes and applies them to the *global model* with an outer optimizer. The
training that the islands do together is a *job*.
"""

# docs/internals/islands-protocol.md explains the design.
# Reading order. Each folder imports only those above it.
#
#   store/        objects in a folder or a bucket, and their encryption and link; add a kind here
#   encoding/     the weights as flat vectors, their byte formats, and the outer optimizer's rules
#   island.py     the settings of one island
#   data/         splits a shared corpus among the islands
#   hosts/        lets the hosts of one island share its work
#   job/          the keys and records in a store, and Job, which reads them
#   protocol/     joining, sending changes, committing and applying rounds; it uses no device
#   training/     connects the protocol to a run and its devices; islands.run is here
#   inspection/   status, verify, export and costs, without taking part

from jdml.islands.encoding.rules import Rule as Rule
from jdml.islands.encoding.rules import auto, dense, sparse
from jdml.islands.inspection.export import with_state, with_weights
from jdml.islands.island import Island
from jdml.islands.job import Job
from jdml.islands.store.encryption import write_key
from jdml.islands.training.info import JobInfo
from jdml.islands.training.run import run
from jdml.train import RunResult as RunResult

__all__ = [
    "run",
    "Island",
    "Job",
    "JobInfo",
    "auto",
    "dense",
    "sparse",
    "with_weights",
    "with_state",
    "write_key",
]
