"""Runs an island's communication in background threads of process 0.

An island is one of several independent runs that train one model through a shared store.

Each thread repeats one activity of the ``Member``: writing heartbeats, uploading weight updates,
following the rounds, or storing model snapshots. The training thread calls
:meth:`MemberRunner.next_action` between its steps.
"""

import json
import threading
from collections.abc import Callable
from pathlib import Path

from jdml.islands.encoding.vectors import Vector
from jdml.islands.island import Clock, Island, Log
from jdml.islands.job import GlobalModel
from jdml.islands.protocol import Context, joining
from jdml.islands.protocol.member import Member
from jdml.islands.protocol.round_sync import CommittedModel, Source
from jdml.islands.protocol.scheduler import Action
from jdml.islands.training.progress import ProgressLog
from jdml.islands.training.start import Joined, Start, first_values
from jdml.runtime import storage

LONGEST_WAIT = 0.2
"""Seconds after which waiting processes look for a signal."""

REPORT_AFTER = 5.0
"""A wait is reported when it has lasted this many seconds, and again when it has doubled."""

LEAVING_SECONDS = 5.0
"""The time limit for announcing that the island leaves."""


class MemberRunner:
    """Starts and ends the threads, and lets the training wait for them.

    The constructor starts only the heartbeat thread, and :meth:`begin` starts the others. Training
    ends with :meth:`finish` at the job's end, or with :meth:`stop` before it. :meth:`close` then
    ends the threads.

    Args:
      island: The island's settings.
      start: The description of this launch.
      joined: The result of ``join``.
      weights: The initial weights.
      folder: The run's own folder, for ``rounds.jsonl``.
      log: Called with messages for the user.

    Attributes:
      waited: The seconds for which the training has waited, after its first step.
    """

    def __init__(
        self, island: Island, start: Start, joined: Joined, weights: Vector, folder: Path, log: Log
    ) -> None:
        self._island, self._log, self._clock = island, log, Clock()
        # _lines buffers the records that have not been written to the file yet.
        self._rounds_file, self._lines = folder / "rounds.jsonl", list[str]()
        job, claim, has_first = joined
        first = GlobalModel(0, first_values(island, weights), job.spec["digest"])
        self.position = claim.position
        self._news = threading.Event()  # wakes the training thread
        # One event per thread; _wake sets them all.
        self._events = [self._news]
        context = Context(
            job, island, self._clock, claim.heartbeat.life, start.num_steps, log, self._wake
        )
        # A pooled job adds up the steps of the islands that share its corpus, weighted by tokens.
        steps, pooled = start.steps, job.spec.get("pooled")
        if pooled and pooled["corpus"] == start.about_me.get("corpus"):
            steps = steps._replace(pooled=steps.tokens / pooled["tokens"])
        self.member = Member(context, claim, first if has_first else None, steps, self._note)
        self.scheduler, self._progress = self.member.scheduler, ProgressLog(self.member)
        # _waiting is the length of the current wait in seconds, which is logged past _next_report.
        # _in_trouble is for how long a problem, such as a failing store, has persisted in it.
        self.waited = self._waiting = self._in_trouble = 0.0
        self._next_report = REPORT_AFTER
        self._threads: list[threading.Thread] = []
        self._is_over = False
        self._start(self.member.activities[0])  # the heartbeat holds the name during compilation

    def claim_data_rank(self, order: str) -> int:
        """The island's number among those that read this order of data."""
        job, island, clock, log = self.member.job, self._island, self._clock, self._log
        first = self.member.context.incarnation == 1
        return joining.retry(
            lambda: joining.claim_data_rank(job, island, order, first, clock, log),
            island,
            clock,
            log,
        )

    def _wake(self) -> None:
        for event in self._events:
            event.set()

    def _start(self, activity: Callable[[], float]) -> None:
        self._events.append(event := threading.Event())

        def repeat() -> None:
            while not self._is_over and self.member.error is None:
                event.clear()
                # An activity returns the seconds to pause before its next call.
                event.wait(min(self.member.attempt(activity), self._island.beat))

        self._threads.append(threading.Thread(target=repeat, name="jdml island", daemon=True))
        self._threads[-1].start()

    def begin(self) -> None:
        """Begins to follow the rounds."""
        for activity in self.member.activities[len(self._threads) :]:
            self._start(activity)

    def _note(self, new: CommittedModel, source: Source) -> None:
        """Logs a new global model to ``rounds.jsonl`` and to the progress log."""
        row = {
            "round": new.record.round,
            "step": new.record.step,
            "life": self.member.context.incarnation,
        }
        more = {"digest": new.model.digest, "how": source, "time": self._clock.wall()}
        self._lines.append(json.dumps(row | more) + "\n")
        self._progress.on_model(new.record, source)
        if not storage.scheme_of(self._rounds_file):  # a bucket gets the lines at the end
            self._write_rounds()

    def _write_rounds(self) -> None:
        lines, self._lines = "".join(self._lines), []
        try:
            if storage.scheme_of(self._rounds_file):
                before = self._rounds_file.read_text() if self._rounds_file.exists() else ""
                storage.replace_text(self._rounds_file, before + lines)
            else:
                with self._rounds_file.open("a") as file:
                    file.write(lines)
        except OSError as error:
            self._log(f"could not write {self._rounds_file}: {error}")

    def next_action(self) -> Action:
        """Returns the next action of training; it blocks briefly before returning ``"wait"``.

        Raises:
          OSError: training has waited too long for the store.
          ValueError: the island cannot continue.
        """
        member, scheduler = self.member, self.scheduler
        self._news.clear()
        if member.error is not None:
            raise member.error
        action = scheduler.next_action()
        if action == "reset":
            self._progress.on_reset()
        if action == "wait":
            self._wait(member.waiting_for or "the next round")
        else:
            self._waiting, self._in_trouble, self._next_report = 0.0, 0.0, REPORT_AFTER
        return action

    def _wait(self, for_whom: str) -> None:
        began = self._clock.now()
        self._news.wait(LONGEST_WAIT)
        seconds = self._clock.now() - began
        self.waited += seconds if self.scheduler.count else 0
        seconds = min(seconds, 10 * LONGEST_WAIT)  # the process may have been suspended
        self._waiting += seconds
        trouble = self.member.trouble
        self._in_trouble = self._in_trouble + seconds if trouble else 0.0
        if self._in_trouble > self._island.patience:
            raise OSError(
                f"Island {self._island.name} has waited {self._island.patience:g} s for {trouble}. "
                "Run the same command again to continue."
            )
        if self._waiting > self._next_report:
            self._next_report = 2 * self._waiting
            self._log(f"has waited {self._waiting:.0f} s for {trouble or for_whom}")

    def finish(self) -> None:
        """Waits until the final model can be rebuilt from the store without this island."""
        job, has_begun = self.member.job, len(self._threads) > 1
        # A run that had ended before has work only if no model is stored.
        if not has_begun and not joining.retry(job.anchors, self._island, self._clock, self._log):
            self.begin()
        while len(self._threads) > 1 and not self.member.may_finish:
            if self.member.error is not None:
                raise self.member.error
            self._news.clear()
            self._wait("the upload of a model, which an export needs")
        self.member.end = "finished"
        self._progress.on_end()

    def stop(self) -> None:
        """Leaves before the job's end, and logs which work is lost."""
        self._progress.on_stop()
        self.leave()

    def leave(self) -> None:
        """Tells the others not to wait for this island."""
        self.member.end = self.member.end or "left"
        self._wake()

    def close(self) -> None:
        """Leaves, and ends the threads; one whose request hangs is left behind."""
        self.leave()
        until = self._clock.now() + LEAVING_SECONDS
        heartbeat = self.member.heartbeat
        while not (heartbeat.written.gone or self.member.error) and self._clock.now() < until:
            self._clock.sleep(0.01)
        self._is_over = True
        for thread in self._threads:
            while thread.is_alive() and self._clock.now() < until:
                self._wake()
                thread.join(0.05)
        if self._lines:
            self._write_rounds()
