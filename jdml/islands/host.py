"""Runs an island's member in threads of process 0, beside the training."""

import dataclasses
import json
import math
import threading
import uuid
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import numpy as np

from jdml import __version__
from jdml.islands.encrypted import with_key
from jdml.islands.formats import Floats
from jdml.islands.island import Clock, Island
from jdml.islands.job import FORMAT, Anchor, digest_of
from jdml.islands.joining import Say, claim_name, open_job, patiently, sketch, this_process
from jdml.islands.layout import Layout
from jdml.islands.member import Member
from jdml.islands.pace import Order, Pace
from jdml.islands.store import open_store
from jdml.runtime import storage

LONGEST_WAIT = 0.2
"""Seconds after which waiting processes look for a signal."""

SAY_AFTER = 5.0
"""A wait is reported when it has lasted so many seconds, and again when it has doubled."""

LEAVING_SECONDS = 5.0
"""How long an island tries to tell the others that it leaves."""


class Host:
    """Joins a job, and answers the training's questions.

    Args:
      island: The island's settings.
      own: The part of ``run.json`` that the caller knows.
      files: Files for the store.
      weights: The vector of the first weights.
      layout: Its layout.
      folder: The run's own folder, for ``rounds.jsonl``.
      about_me: For the record of this start: its ``devices``, and ``privacy`` if it has any.
      stream: A digest of the first batch.
      tokens_per_step: Tokens or samples of a step.
      say: Gets lines for the user.

    Raises:
      ValueError: the store has another job, or the name is in use.
      OSError: the store cannot be used.
    """

    def __init__(
        self,
        island: Island,
        own: dict[str, Any],
        files: Mapping[str, bytes],
        weights: Floats,
        layout: Layout,
        folder: Path,
        about_me: Mapping[str, Any],
        stream: str,
        tokens_per_step: int,
        say: Say,
    ) -> None:
        self._island, self._say, self._clock = island, say, Clock()
        self._log, self._lines = folder / "rounds.jsonl", list[str]()
        values = (
            np.stack([weights, np.zeros_like(weights)]) if island.rule.momentum else weights[None]
        )
        first = Anchor(0, values, digest_of(values))
        own = {
            "format": FORMAT,
            "jdml": __version__,
            "id": uuid.uuid4().hex[:12],
            "time": self._clock.wall(),
            "creator": island.name,
            "every": island.every,
            "keep_all": island.keep_all,
            "num_rounds": math.ceil(own["num_steps"] / island.every),
            "rule": dataclasses.asdict(island.rule),
            "digest": first.digest,
            "sketch": sketch(layout, weights, len(own["leaves"])),
            "files": sorted(files),
            **own,
        }
        if not np.isfinite(own["sketch"]).all():
            raise ValueError("Some of the first weights are not finite; no island can train them.")
        place, me = open_store(island.store), this_process(about_me, self._clock)
        with_patience = (island, self._clock, say)
        store = patiently(lambda: with_key(place, island.key, create=True), *with_patience)
        job = patiently(lambda: open_job(store, own, files), *with_patience)
        beacon = patiently(lambda: claim_name(job, island, me, self._clock, say), *with_patience)
        is_same = job.spec["digest"] == first.digest
        if not is_same:
            say(
                f"its first weights differ by rounding from {job.spec['creator']}'s; it takes those"
            )
        self.position = beacon.position
        self._events = [threading.Event() for _ in range(5)]
        self.member = Member(
            job,
            island,
            dataclasses.replace(beacon, stream=stream),
            first if is_same else None,
            self._clock,
            say,
            self._note,
            self._wake,
        )
        self.pace = Pace(self.member, tokens_per_step)
        self.waited = self._waiting = self._troubled = 0.0
        self._next_word = SAY_AFTER
        self._threads: list[threading.Thread] = []
        self._is_over = False
        self._start(self.member.beat)

    def _wake(self) -> None:
        for event in self._events:
            event.set()

    def _start(self, activity: Callable[[], float]) -> None:
        event = self._events[1 + len(self._threads)]

        def repeat() -> None:
            while not self._is_over and self.member.error is None:
                event.clear()
                event.wait(min(self.member.attempt(activity), self._island.beat))

        self._threads.append(threading.Thread(target=repeat, name="jdml island", daemon=True))
        self._threads[-1].start()

    def begin(self) -> None:
        """Begins to follow the rounds."""
        for activity in self.member.activities[len(self._threads) :]:
            self._start(activity)

    def _note(self, anchor: Anchor, how: str) -> None:
        row = {"round": anchor.round, "life": self.member.life, "digest": anchor.digest}
        self._lines.append(json.dumps(row | {"how": how, "time": self._clock.wall()}) + "\n")
        if how == "mismatch":
            self._say(
                f"its anchor of round {anchor.round} differs from the others'; it reloads one"
            )
        if not storage.scheme_of(self._log):
            self._write_log()

    def _write_log(self) -> None:
        lines, self._lines = "".join(self._lines), []
        try:
            if storage.scheme_of(self._log):
                before = self._log.read_text() if self._log.exists() else ""
                storage.replace_text(self._log, before + lines)
            else:
                with self._log.open("a") as file:
                    file.write(lines)
        except OSError as error:
            self._say(f"could not write {self._log}: {error}")

    def order(self) -> Order:
        """The next order; it is ``"wait"`` only after a short wait.

        Raises:
          OSError: training has waited too long for the store.
          ValueError: the island cannot go on.
        """
        member = self.member
        self._events[0].clear()
        if member.error is not None:
            raise member.error
        order, anchor, last = self.pace.order(), member.current, member.job.spec["num_rounds"]
        if order == "reset" and anchor and anchor.round > 0:
            if not member.tokens:
                self._say(f"begins after round {anchor.round} of {last}")
            elif anchor.round < last:
                self._say(f"drops its unsent steps, and goes on after round {anchor.round}")
        if order == "wait":
            member.state = "waiting" if member.state == "training" else member.state
            self._wait(member.waits or "the next round")
        else:
            self._waiting, self._troubled, self._next_word = 0.0, 0.0, SAY_AFTER
        return order

    def _wait(self, for_whom: str) -> None:
        began = self._clock.now()
        self._events[0].wait(LONGEST_WAIT)
        seconds = self._clock.now() - began
        self.waited += seconds if self.member.tokens else 0
        seconds = min(seconds, 10 * LONGEST_WAIT)  # the process may have been suspended
        self._waiting += seconds
        trouble = self.member.trouble
        self._troubled = self._troubled + seconds if trouble else 0.0
        if self._troubled > self._island.patience:
            raise OSError(
                f"Island {self._island.name} has waited {self._island.patience:g} s for {trouble}. "
                "Run the same command again to continue."
            )
        if self._waiting > self._next_word:
            self._next_word = 2 * self._waiting
            self._say(f"has waited {self._waiting:.0f} s for {trouble or for_whom}")

    def finish(self) -> None:
        """Waits until the model can be had from the store alone."""
        job, has_begun = self.member.job, len(self._threads) > 1
        if not has_begun and not patiently(job.anchors, self._island, self._clock, self._say):
            self.begin()  # the run had ended before
        while len(self._threads) > 1 and not self.member.may_finish:
            if self.member.error is not None:
                raise self.member.error
            self._events[0].clear()
            self._wait("the upload of an anchor, which an export needs")
        self.member.state = "finished"

    def leave(self) -> None:
        """Tells the others not to wait for this island."""
        if self.member.state != "finished":
            self.member.state = "left"
        self._wake()

    def close(self) -> None:
        """Leaves, and ends the threads; one whose request hangs is left behind."""
        self.leave()
        until = self._clock.now() + LEAVING_SECONDS
        while not (self.member.has_left or self.member.error) and self._clock.now() < until:
            self._clock.sleep(0.01)
        self._is_over = True
        for thread in self._threads:
            while thread.is_alive() and self._clock.now() < until:
                self._wake()
                thread.join(0.05)
        if self._lines:
            self._write_log()
