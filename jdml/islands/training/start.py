"""Joins a training run to a job of islands, or creates the job if the store is empty.

Process 0 joins the job (:func:`join`), which ``run.json`` in the store defines. If all processes
can reach the store, :func:`share_work` then shards the encoding, transfers and merging across them,
part by part.
"""

import contextlib
import dataclasses
import math
import secrets
import uuid
from collections.abc import Mapping
from typing import Any, NamedTuple

import jax
import numpy as np

from jdml import __version__
from jdml.islands.encoding import stored_model
from jdml.islands.encoding.layout import FlatVectorMap, usual_part_bytes
from jdml.islands.encoding.vectors import Patchwork, Scratch, Vector
from jdml.islands.hosts.partition import ParamPartition
from jdml.islands.hosts.rpc import connect
from jdml.islands.island import Clock, Island, Log
from jdml.islands.job import FORMAT, Job, find_job
from jdml.islands.job.outer import digest_of_model
from jdml.islands.protocol import joining
from jdml.islands.protocol.joining import Claim
from jdml.islands.protocol.scheduler import StepSettings
from jdml.islands.store import Store, open_store
from jdml.islands.store.encryption import with_key
from jdml.islands.store.link import Link, measure_link
from jdml.runtime.messages import run_on_all_ranks, run_on_rank0

SHORTEST_TIMEOUT = 5.0
"""A request times out after ``island.grace`` seconds, but no sooner than this."""


@dataclasses.dataclass(kw_only=True)
class Start:
    """The description of an island's launch: all it needs to join, except the initial weights.

    Attributes:
      spec: The part of ``run.json`` that the caller knows.
      files: Files for the store.
      layout: The places of the weights in a vector.
      scratch: The allocator of this process's file-backed vectors.
      num_steps: The job's length.
      steps: The size and merge weight of the island's steps.
      about_me: This launch's ``devices``, and any ``corpus``, ``order``, ``privacy``.
      stream: A digest of the first batch.
      has_trained: Whether its weights are those of an earlier run in this job.
    """

    spec: dict[str, Any]
    files: Mapping[str, bytes]
    layout: FlatVectorMap
    scratch: Scratch
    num_steps: int
    steps: StepSettings
    about_me: Mapping[str, Any]
    stream: str
    has_trained: bool = False


class Joined(NamedTuple):
    """A job, the claim of the island's name, and whether its initial weights match bit for bit."""

    job: Job
    claim: Claim
    has_first: bool


def first_values(island: Island, weights: Vector) -> list[Vector]:
    """Returns the vectors of the initial global model: the weights, and any momentum as zeros."""
    return [weights, Patchwork(weights.size)][: island.rule.num_vectors]


def join(island: Island, start: Start, weights: Vector, log: Log) -> Joined:
    """Creates the job or joins it, in process 0.

    Raises:
      ValueError: the store has another job, or the name is in use.
      OSError: the store cannot be used.
    """
    # `spec` has a fresh random id, so the job has that id only if this call creates it.
    clock, total, spec = Clock(), start.num_steps, _specification(island, start, weights)
    connection, me = _connection(island), joining.this_process(start.about_me, clock)

    def attempt() -> tuple[Job, Claim]:
        store = with_key(connection, island.key, create=True)
        job = joining.open_job(store, spec, start.files, start.scratch, start.has_trained)
        extends = joining.check_length(job, island.name, total, clock, log)
        newest_record = job.newest_record()
        if newest_record.step >= total:
            joining.check_is_needed(job, island.name, start.about_me.get("corpus"))
        lost = joining.lost_steps(job, job.member(island.name))
        claim, where = joining.claim_name(job, island, me, clock, log), job.store.name
        if extends:
            log(
                f"extends the job in {where} from {job.num_steps} to {total} steps, continuing "
                "with the learning rates of the longer schedule"
            )
            store.put(f"lengths/{total}", b"")
        elif job.spec["id"] == spec["id"]:
            log(f"creates a new job of {total} steps in {where}; no other island has joined")
        elif newest_record.step >= total:
            log(f"nothing to train: the job in {where} is finished; loading its final model")
        else:
            progress = f"at step {newest_record.step} of {total}"
            log(f"joins the job that {job.spec['creator']} created in {where}, {progress}")
        if lost:
            log(
                f"has lost the steps {lost[0]} to {lost[-1]}, which its previous launch had not "
                "sent"
            )
        launches = job.lives()
        no_dp = [x["name"] for x in launches if not x.get("privacy")]
        if 0 < len(no_dp) < len(launches):
            log(
                f"the job has private islands, but {no_dp[-1]} trains without a privacy budget, so "
                "no export will call the model private"
            )
        return job, claim

    job, claim = joining.retry(attempt, island, clock, log)
    initial, digest = job.committed(0), spec["digest"]
    if job.spec["id"] != spec["id"]:  # the digest follows the job's format and parts
        digest = digest_of_model(first_values(island, weights), job.layout, initial.format)
    if digest != initial.digest and not start.has_trained:
        log(
            f"its initial weights differ by rounding from {initial.author}'s; using that island's "
            "weights instead"
        )
    claim = claim._replace(heartbeat=dataclasses.replace(claim.heartbeat, stream=start.stream))
    return Joined(job, claim, digest == initial.digest)


def check_may_join(
    island: Island,
    shared: dict[str, Any],
    num_steps: int,
    corpus: str | None,
    privacy: Mapping[str, Any] | None,
    log: Log,
) -> None:
    """Runs the checks of :func:`join` that need no weights, and writes nothing.

    Args:
      island: The island's settings.
      shared: The settings that all islands must have in common.
      num_steps: The job's length.
      corpus: The digest of the island's data, if that is logged.
      privacy: For a private island, the names of the ``earlier`` starts whose steps it counts.
      log: Called with messages for the user.
    """
    clock = Clock()

    def attempt() -> None:
        if (job := find_job(with_key(_connection(island), island.key))) is None:
            return
        joining.check_settings(job, _settings(island) | {"shared": shared})
        joining.check_length(job, island.name, num_steps, clock, log, is_early=True)
        if job.newest_record().step >= num_steps:
            joining.check_is_needed(job, island.name, corpus)
        joining.check_name(job, island.name, privacy, clock, log)

    joining.retry(attempt, island, clock, log)


def add_files(island: Island, files: Mapping[str, bytes], log: Log) -> None:
    """Adds the files for an export to a job that began without any; see ``Job.add_files``."""

    def attempt() -> None:
        if job := find_job(with_key(_connection(island), island.key)):
            job.add_files(files)

    joining.retry(attempt, island, Clock(), log)


def _settings(island: Island) -> dict[str, Any]:
    rule = dataclasses.asdict(island.rule)
    return {"every": island.every, "keep_all": island.keep_all, "rule": rule}


def _connection(island: Island) -> Store:
    store = open_store(island.store)
    store.timeout = max(island.grace, SHORTEST_TIMEOUT)
    return store


def _link_of_new_job(island: Island, layout: FlatVectorMap) -> Link | None:
    """Measures the link to a bucket that has no job yet, if ``every="auto"``; else returns None."""
    store = _connection(island)
    with contextlib.suppress(OSError):  # joining waits for the store, or reports the error
        if island.every == "auto" and not store.is_local and store.get("run.json") is None:
            return measure_link(
                island.store, layout.num_bytes(island.rule.format), SHORTEST_TIMEOUT
            )
    return None


def _specification(island: Island, start: Start, weights: Vector) -> dict[str, Any]:
    """The ``run.json`` of a job that this island creates."""
    sketch = joining.sketch(start.layout, weights, len(start.spec["leaves"]))
    if not np.isfinite(sketch).all():
        raise ValueError("Some of the initial weights are not finite; no island can train them.")
    link = _link_of_new_job(island, start.layout)
    part_bytes = usual_part_bytes(start.layout, link)
    layout = FlatVectorMap(start.layout.shapes, island.rule, part_bytes=part_bytes)
    rounds = None if island.every == "auto" else math.ceil(start.num_steps / island.every)
    return {
        "format": FORMAT,
        "jdml": __version__,
        "id": uuid.uuid4().hex[:12],
        "time": Clock.wall(),
        "creator": island.name,
        "num_steps": start.num_steps,
        **_settings(island),
        "num_rounds": rounds,  # as planned; only for the programs of users
        "part_bytes": part_bytes,
        "even_parts": True,
        # An update can interrupt the upload of a stored model only between two objects.
        "object_size": min(part_bytes // 2 if link else math.inf, stored_model.OBJECT_SIZE),
        "digest": digest_of_model(first_values(island, weights), layout, 2),
        "digest_format": 2,
        "sketch": sketch,
        "seat_salt": secrets.token_hex(16) if island.key else None,
        "files": sorted(start.files),
        **start.spec,
    }


def share_work(
    island: Island, job: Job | None, scratch: Scratch, log: Log
) -> ParamPartition | None:
    """Shards the parts across the processes, if all can use the store. Every process calls this.

    Args:
      island: The island's settings.
      job: In process 0 the job, whose ``partition`` is replaced.
      scratch: The allocator of this process's file-backed vectors.
      log: Called with messages for the user.

    Returns:
      The partition; None if process 0 does all the work.
    """
    if jax.process_count() == 1:
        return None
    identity = run_on_rank0(lambda: job and job.spec["id"])

    def open_job() -> None:
        nonlocal job
        if job is None:
            store = with_key(_connection(island), island.key)
            if (job := find_job(store, scratch)) is None or job.spec.get("id") != identity:
                raise ValueError(f"{store.name} is not the same folder on every host")
            store.prepare()

    try:
        run_on_all_ranks(open_job)
    except (OSError, ValueError) as error:
        log(f"process 0 alone encodes, merges and uses the store, which takes longer. {error}")
        return None
    assert job is not None
    job.partition = ParamPartition(job.layout, scratch, job.store, group := connect(job.store))
    group.start(job, job.partition)
    return job.partition
