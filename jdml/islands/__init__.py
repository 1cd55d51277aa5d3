"""Trains one model on *islands*: independent runs that communicate through a folder or a bucket.

Islands may join and leave at any time. Each is a group of devices and processes with its own copy
of the model. It takes local steps and uploads a *change*, the compressed difference of its weights
(a pseudo-gradient, as in DiLoCo), to the shared *store*, the folder or bucket. A *round* merges the
changes and applies them to the *global model* with an outer optimizer. The training that the
islands do together is a *job*.

Terms used in this package:

- The weights are flattened into one vector, which is split into *parts*. A part of a change or of a
  model is one object in the store.
- A round updates a range of parts, its *fragment*. A *sweep* is a series of rounds that updates
  every part once.
- An *offer* is a small object with which an island announces that its change is fully uploaded.
- An island commits a round by creating its *record*, which lists the accepted changes.
- The *outer step* applies the weighted mean of a round's changes to the global model.
- An *anchor* is a stored snapshot of the global model.
- An *incarnation* is one launch of an island. Its number is called ``life``.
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
