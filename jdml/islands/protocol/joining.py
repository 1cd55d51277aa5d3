"""Joins an island to a job: creates or validates the job, and claims the island's name.

An island rewrites its heartbeat in the store at least every ``beat`` seconds. ``create`` never
overwrites and returns the stored object, so a race has one winner.

The first island writes ``run.json`` to the shared store, and later islands check that their
settings and initial weights match it. Each incarnation of an island claims the name by creating a
numbered record, so that no two processes use one name.
"""

import contextlib
import dataclasses
import itertools
import json
import math
import os
import socket
import uuid
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple, NoReturn

import numpy as np

from jdml import __version__
from jdml._checks import abridged
from jdml.islands.encoding.layout import FlatVectorMap
from jdml.islands.encoding.vectors import Scratch, Vector
from jdml.islands.island import Clock, Island, Log
from jdml.islands.job import Job, find_job
from jdml.islands.job.keys import incarnation_key, offer_key, seat_key
from jdml.islands.job.records import Heartbeat, create, read, to_json
from jdml.islands.protocol.policy import allowed_lag
from jdml.islands.store import DamagedError, Store, UnusableError
from jdml.islands.store.encryption import HEADER
from jdml.runtime.liveness import has_ended, pid_namespace

ROUNDING = 1e-4
"""Initial weights are equal if each leaf's sum and norm differ by less than this fraction of its
norm. Different hardware draws the same random numbers only to rounding."""

BEATS_OF_A_CLAIM = 3
"""A name is free when its island has missed this many heartbeats."""


class Claim(NamedTuple):
    """The result of claiming an island's name.

    Attributes:
      heartbeat: Its first heartbeat.
      position: The position of the data after the last change of this name.
      offers: The keys of the offers of its earlier incarnations.
    """

    heartbeat: Heartbeat
    position: Any
    offers: list[str]


def retry[T](request: Callable[[], T], island: Island, clock: Clock, log: Log) -> T:
    """Repeats requests to a store that cannot be reached, for ``island.patience`` seconds."""
    began, has_logged = clock.now(), False
    while True:
        try:
            return request()
        except UnusableError:
            raise
        except OSError as error:
            waited = clock.now() - began
            if waited > island.patience:
                raise OSError(f"The store has not answered for {waited:.0f} s: {error}") from error
            if not has_logged:
                has_logged = True
                log(f"waiting up to {island.patience:g} s for the store: {error}")
            clock.sleep(min(island.beat, 0.1 + waited / 4))


def sketch(layout: FlatVectorMap, values: Vector, num_leaves: int) -> list[list[float]]:
    """The sum and the norm of each leaf, by which islands compare their initial weights."""
    sums = []
    for leaf in range(num_leaves):
        total = square = 0.0
        for box in layout.boxes(leaf, 1 << 22):
            x = layout.read(values, leaf, box).reshape(-1)
            total += float(x.sum(dtype=np.float64))
            square += float(np.einsum("i,i", x, x, dtype=np.float64))
        sums.append([total, math.sqrt(square)])
    return sums


def open_job(
    store: Store,
    spec: dict[str, Any],
    files: Mapping[str, bytes],
    scratch: Scratch | None = None,
    has_trained: bool = False,
) -> Job:
    """Creates the job with this ``run.json``, or opens the one that the store has.

    An island that ``has_trained`` in the job no longer has initial weights to compare.

    Raises:
      ValueError: the store has another job, or other files.
      UnusableError: the store cannot be used.
    """
    job = find_job(store, scratch)
    if job is None:
        others = [name for name in store.names("") if name not in ("files", HEADER)]
        # Another island may have created the job between the two requests.
        if others and (job := find_job(store, scratch)) is None:
            raise ValueError(
                f"{store.name} contains {others[0]} but no run.json; give the islands an empty "
                "folder or prefix of their own."
            )
    if job is not None:  # first, so that a rejected island writes nothing
        _check_same_job(job, spec | {"sketch": job.spec["sketch"]} if has_trained else spec)
    store.prepare()
    if job is None:
        for name, data in files.items():
            store.create(f"files/{name}", data)
        job = Job(store, create(store, "run.json", spec, dict), scratch)
        _check_same_job(job, spec)  # Another island may have won the race to create the job.
    return job


def check_length(
    job: Job, name: str, num_steps: int, clock: Clock, log: Log, *, is_early: bool = False
) -> bool:
    """Returns whether an island with ``num_steps`` steps extends the job.

    With ``is_early``, islands whose heartbeat is old by this machine's clock count as stopped.

    Raises:
      ValueError: it has fewer steps than the job, or more while the job is running.
    """
    if num_steps == (length := job.num_steps):
        return False
    why = "A job cannot be shortened"
    if num_steps > length:
        # The others have compiled their schedules, and a mistyped number must not stop them.
        others = {x.name: x for x in job.members() if x.name != name and not x.gone}
        others = {name: x for name, x in others.items() if not is_early or _is_recent(x, clock)}
        beat = max((x.beat for x in others.values()), default=0.0)
        if others:
            log(f"waiting up to {BEATS_OF_A_CLAIM * beat:g} s for heartbeats of other islands")
        running = _still_running(job, others, beat, clock)
        if not running and job.read_record(1) is not None:
            return True
        why = "A job can be extended after its first round, while no other island is running"
        why += f" ({', '.join(running)} is)" if running else ""
    raise ValueError(
        f"The job in {job.store.name}, which {job.spec['creator']} created, has a different "
        f"length: num_steps is {length} there and {num_steps} here. {why}; start this island like "
        "the others, or give it another store."
    )


def check_is_needed(job: Job, name: str, corpus: str | None) -> None:
    """Raises a ``ValueError`` if a finished job was not trained on this island's ``corpus``."""
    lives = job.lives()
    known = {x.get("corpus") for x in lives}
    # Some islands, such as private ones, do not log what they have read.
    is_unknown = any(x["name"] == name and not x.get("corpus") for x in lives)
    if corpus and corpus not in known and not is_unknown:
        raise ValueError(
            f"The job in {job.store.name} is finished, and has not read this island's data. Give "
            "another store to train on it. More steps would extend the job, with only the rest "
            "of a longer schedule; jdml islands export writes its model."
        )


def check_settings(job: Job, expected: dict[str, Any]) -> None:
    """Compares ``shared``, ``every``, ``keep_all`` and ``rule``, which need no weights."""

    def settings(of: dict[str, Any]) -> dict[str, Any]:
        common = {"every": of["every"], "keep_all": of["keep_all"], **of["rule"]}
        return {**of["shared"], "islands": common}

    if lines := list(_differences(settings(job.spec), settings(json.loads(to_json(expected))))):
        _refuse(job, f"a different configuration: {abridged(lines, 3, '; ')}")


def _refuse(job: Job, what: str) -> NoReturn:
    raise ValueError(
        f"The job in {job.store.name}, which {job.spec['creator']} created, has {what}. Start this "
        "island like the others, or give it another store."
    )


def _check_same_job(job: Job, expected: dict[str, Any]) -> None:
    check_settings(job, expected)
    expected, spec = json.loads(to_json(expected)), job.spec

    def leaves(of: dict[str, Any]) -> dict[str, str]:
        return {path: f"{dtype}{shape}" for path, shape, dtype in of["leaves"]}

    if lines := list(_differences(leaves(spec), leaves(expected))):
        _refuse(job, f"different trained weights: {abridged(lines, 3, '; ')}")
    if spec["leaves"] != expected["leaves"]:
        _refuse(job, "the trained weights in a different order")
    if spec["frozen"] != expected["frozen"]:
        _refuse(job, "different frozen weights")
    for (path, *_), stored_sketch, local_sketch in zip(
        spec["leaves"], spec["sketch"], expected["sketch"], strict=True
    ):
        # Each sketch is [sum, norm].
        if not np.allclose(stored_sketch, local_sketch, rtol=0, atol=ROUNDING * stored_sketch[1]):
            _refuse(job, f"different initial weights ({path} differs)")


def _differences(there: Any, here: Any, path: str = "") -> Iterator[str]:
    if isinstance(there, dict) and isinstance(here, dict):
        for key in there | here:
            yield from _differences(there.get(key), here.get(key), f"{path}.{key}".lstrip("."))
    elif there != here:
        yield f"{path} is {there} there and {here} here"


def this_process(about_me: Mapping[str, Any], clock: Clock) -> dict[str, Any]:
    """The record of this incarnation; its ``token`` distinguishes it from every other process."""
    return {
        "token": uuid.uuid4().hex,
        "host": socket.gethostname(),
        "machine": pid_namespace(),
        "pid": os.getpid(),
        "time": clock.wall(),
        **about_me,
        "jdml": __version__,
    }


def claim_name(job: Job, island: Island, me: dict[str, Any], clock: Clock, log: Log) -> Claim:
    """Begins the next incarnation of the island's name, by creating its record.

    An earlier incarnation that was only suspended ends when it finds the new one. The function may
    be repeated with the same ``me``, the record from :func:`this_process`.

    Raises:
      ValueError: an island of this name is running, or the privacy accounting cannot continue.
    """
    name, last_heartbeat = island.name, job.member(island.name)
    incarnation, holder = _last_incarnation(job, name, last_heartbeat)
    # If the last record has this process's token, an earlier attempt succeeded and only the store's
    # reply was lost.
    if holder is None or holder["token"] != me["token"]:
        _check_free(job, name, (incarnation, holder, last_heartbeat), me.get("privacy"), clock, log)
        incarnation += 1
        record = me | {
            "name": name,
            "life": incarnation,
            "beat": island.beat,
            "job": job.spec["id"],
        }
        holder = create(job.store, incarnation_key(name, incarnation), record, dict)
        if holder["token"] != me["token"]:
            raise _in_use(job, name, holder)
    offers = [offer_key(*x) for x in job.offers() if x[0] == name]
    # The data position comes from the last offer, or else from the last heartbeat.
    position = last_heartbeat and last_heartbeat.position
    with contextlib.suppress(DamagedError):
        if offers and (offer := read(job.store, offers[-1], dict)):
            position = offer.get("position")
    heartbeat = Heartbeat(name, incarnation, beat=island.beat)
    if last_heartbeat is not None:
        heartbeat = dataclasses.replace(
            heartbeat, val_loss=last_heartbeat.val_loss, val_round=last_heartbeat.val_round
        )
    return Claim(heartbeat, position, offers)


def check_name(
    job: Job, name: str, privacy: Mapping[str, Any] | None, clock: Clock, log: Log
) -> None:
    """Raises the errors that :func:`claim_name` would, but writes nothing.

    This early check does not wait on a heartbeat that is old by this machine's clock. If the clock
    is wrong, :func:`claim_name` still detects the conflict.
    """
    last = job.member(name)
    if last is not None and not _is_recent(last, clock):
        last = dataclasses.replace(last, state="left")
    _check_free(job, name, (*_last_incarnation(job, name, last), last), privacy, clock, log)


def lost_steps(job: Job, last: Heartbeat | None) -> range:
    """Returns the steps that a launch had taken by its ``last`` heartbeat, but never sent."""
    if last is None or not last.tokens or last.state == "finished":
        return range(0)
    try:
        offered = [job.offer(key) for key in job.offers() if key[:2] == (last.name, last.life)]
        step = job.committed(last.round).step
        if offered:  # an island begins at the job's step, and may later trail it
            step -= allowed_lag(job, step)
        last_sent = max([step, *(x.step for x in offered if x)])
    except DamagedError:  # that must not keep the island from joining
        return range(0)
    return range(last_sent + 1, last.step + 1)


def _last_incarnation(
    job: Job, name: str, last: Heartbeat | None
) -> tuple[int, dict[str, Any] | None]:
    """The number of a name's last incarnation, and its record."""
    # No number is used twice, even if the store has lost the heartbeat or a start's record.
    settled = job.newest_record().settled.get(name)
    offered = [life for other, life, _ in job.offers() if other == name]
    number = max(last.life if last else 0, settled.life if settled else 0, *offered)
    holder = read(job.store, incarnation_key(name, number), dict) if number else None
    # An incarnation may have claimed the name and not written a heartbeat yet.
    while later := read(job.store, incarnation_key(name, number + 1), dict):
        number, holder = number + 1, later
    return number, holder


def _check_free(
    job: Job,
    name: str,
    before: tuple[int, dict[str, Any] | None, Heartbeat | None],
    privacy: Mapping[str, Any] | None,
    clock: Clock,
    log: Log,
) -> None:
    """Raises if the previous incarnation still runs, or its privacy accounting cannot continue.

    ``before`` has that incarnation's number, its record, and the name's last heartbeat.
    """
    number, holder, last = before
    if holder is None:
        if number and privacy:
            raise ValueError(
                f"{job.store.name}/{incarnation_key(name, number)} is missing, so the island "
                "cannot know how much ε it has spent; restore that object."
            )
        return
    has_left = last is not None and last.life == number and last.gone
    if not has_left and not has_ended(holder["pid"], holder["machine"]):
        beat = max(holder["beat"], last.beat if last else 0)
        log(
            f"waiting {BEATS_OF_A_CLAIM * beat:g} s for a heartbeat of the previous island with "
            "this name"
        )
        if _still_running(job, {name: last}, beat, clock):
            raise _in_use(job, name, holder)
    _check_privacy(f"{name} in {job.store.name}", holder.get("privacy"), privacy)


def _in_use(job: Job, name: str, holder: dict[str, Any]) -> ValueError:
    return ValueError(
        f"The name {name} is in use in {job.store.name} by process {holder['pid']} on "
        f"{holder['host']}; give this island another name, or stop that one."
    )


def _is_recent(heartbeat: Heartbeat, clock: Clock) -> bool:
    return clock.wall() - heartbeat.time < BEATS_OF_A_CLAIM * heartbeat.beat


def _still_running(
    job: Job, last: Mapping[str, Heartbeat | None], beat: float, clock: Clock
) -> list[str]:
    """Polls for heartbeats that differ from ``last``, and returns the first islands seen running.

    Returns [] if all islands leave, or stay silent for ``BEATS_OF_A_CLAIM * beat`` seconds. The age
    of a heartbeat is not used, because another island's clock may be wrong.
    """
    until, names = clock.now() + BEATS_OF_A_CLAIM * beat, list(last)
    while names and clock.now() < until:
        clock.sleep(beat / 2)
        changed = {x.name: x for x in job.members(names) if x != last[x.name]}
        if running := [name for name, x in changed.items() if not x.gone]:
            return running
        names = [name for name in names if name not in changed]
    return []


def claim_data_rank(
    job: Job, island: Island, order: str, is_new: bool, clock: Clock, log: Log
) -> int:
    """Claims an island's index among the readers of a data order; a restart gets the same index.

    A job in lockstep (with ``island.delay``) must be reproducible, so its islands are ranked by
    name instead of by arrival.
    """
    first_rank = 0
    if is_new and island.delay is not None and island.min > 1:
        began, has_logged = clock.now(), False
        while len(orders := {x["name"]: x.get("order") for x in job.lives()}) < island.min:
            if not has_logged and clock.now() - began > island.beat:
                has_logged = True
                log(f"waiting for at least {island.min} islands, to split the data in lockstep")
            clock.sleep(min(island.beat, 0.02 + (clock.now() - began) / 4))
        first_rank = sum(other == order and name < island.name for name, other in orders.items())
    name = island.name.encode()
    ranks = itertools.count(first_rank)
    salt = job.spec.get("seat_salt")
    # A seat is an object with the name of a rank's owner. Take the first seat that is free or
    # already has this name.
    return next(n for n in ranks if job.store.create(seat_key(order, n, salt), name) == name)


def _check_privacy(who: str, before: dict[str, Any] | None, now: Mapping[str, Any] | None) -> None:
    """Checks that all or no launches of a name are private, and that ε covers the previous one."""
    if before and not now:
        raise ValueError(
            f"The island {who} is private, and one step without noise would void its guarantee; "
            f"give --privacy.epsilon {before['epsilon']:g}."
        )
    # An island that resumes private steps may have taken them without declaring a budget.
    if now and not before and not now.get("resumes"):
        raise ValueError(
            f"The island {who} was started without privacy, which later steps cannot restore; "
            "start a new job."
        )
    if before and now and before["start"] not in now["earlier"]:
        raise ValueError(
            f"This --out has no record of how much ε the island {who} has spent; give the folder "
            "of its previous launch, or restore privacy/ from there. Under a new name the two ε "
            "would add up."
        )


def check_job(job: Job, name: str, incarnation: int) -> None:
    """Raises a ``ValueError`` if the store no longer has the job that this island has joined."""
    start = read(job.store, incarnation_key(name, incarnation), dict) or {}
    if start.get("job") != job.spec["id"]:
        raise ValueError(
            f"The job that {name} has joined was removed from {job.store.name}; start the island "
            "again with an empty folder of its own to join what is there now."
        )


def check_claim(job: Job, name: str, incarnation: int) -> None:
    """Raises a ``ValueError`` if this incarnation no longer has its name."""
    check_job(job, name, incarnation)
    if job.store.get(incarnation_key(name, incarnation + 1)) is not None:
        raise ValueError(
            f"Another island has taken the name {name} in {job.store.name} while this one wrote no "
            "heartbeat; start this one again with another name."
        )
