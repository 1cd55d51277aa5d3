"""The settings of one island, and its clock."""

import dataclasses
import math
import os
import re
import time
import zlib
from collections.abc import Callable
from typing import Literal

from jdml.islands.encoding.rules import Rule, dense

Log = Callable[[str], object]
"""Prints a line for the user."""


@dataclasses.dataclass(frozen=True)
class Island:
    """One of the independent jobs that train a model through a store.

    ``every``, ``rule``, ``keep_all``, ``require_privacy`` and the key must be the same on all
    islands. The other settings may differ between islands, and may change on a restart. A *change*
    is the compressed weight update that an island sends for a round.

    Attributes:
      store: A folder, ``s3://bucket/prefix`` or ``gs://bucket/prefix`` that all islands can write.
      name: Letters, digits, ``-`` and ``_``; no two running islands have the same.
      every: Steps per round. A slower island sends fewer, and rounds become longer if a partner's
        slow link needs that. With ``"auto"``, the weights are sent in fragments, one in each round,
        whose number follows the link; a *sweep* exchanges all of them once.
      min: This island commits no round until ``min`` islands have delivered a change. An island
        whose step is longer than a round counts even without a change.
      rule: :func:`auto`, :func:`dense` or :func:`sparse`.
      delay: By default a round is applied when it arrives, and training waits only if it has not
        arrived after ``every`` more steps. With a number, it is applied exactly ``delay`` steps
        after the change was sent, and no round is cut short: without failures the job is then
        reproducible.
      grace: Seconds without a heartbeat or a step after which an island is not waited for. It
        grows with long steps and rounds.
      patience: Seconds for which training waits for a store that fails, before the run is saved
        and ends with an error.
      max_age: Work that has missed more sweeps than this is dropped; with automatic rounds, only
        if ``30 * max_age`` steps have passed too.
      anchor_every: Sweeps between stored global models. By default at least 8, and chosen so that
        replaying them takes about twice the bytes of a model.
      keep_all: Whether old changes and models stay in the store. Otherwise it keeps the two newest
        models and the rounds after the older one.
      key: A file from :func:`write_key`. Every object in the store is then encrypted and
        authenticated, and all islands need the same key.
      weight: The factor by which this island's tokens count in a merge. By default 1, or 4 /
        passes if the job reads its ``Batches`` or ``PackedBatches`` more than four times.
      require_privacy: Whether the job rejects islands without noise and a privacy budget.

    Raises:
      ValueError: a setting is out of range.
    """

    store: str | os.PathLike[str]
    name: str
    every: int | Literal["auto"] = 30
    min: int = 1
    _: dataclasses.KW_ONLY
    rule: Rule = dataclasses.field(default_factory=dense)
    delay: int | None = None
    grace: float = 30.0
    patience: float = 1800.0
    max_age: int = 4
    anchor_every: int | None = None
    keep_all: bool = False
    key: str | os.PathLike[str] | None = None
    weight: float | None = None
    require_privacy: bool = False

    def __post_init__(self) -> None:
        def check(name: str, right: bool, expected: str) -> None:
            if not right:
                raise ValueError(
                    f"An island's {name} is {getattr(self, name)!r}; expected {expected}."
                )

        def is_int_at_least(value: object, least: int) -> bool:
            return isinstance(value, int) and value >= least

        is_name = isinstance(self.name, str) and re.fullmatch(r"[\w-]{1,64}", self.name, re.ASCII)
        check("store", bool(os.fspath(self.store)), "a folder, s3://… or gs://…")
        check("name", bool(is_name), "1 to 64 letters, digits, - or _, such as home")
        is_automatic = self.every == "auto"
        check("every", is_automatic or is_int_at_least(self.every, 1), "auto, or at least 1 step")
        check("min", is_int_at_least(self.min, 1), "a number of islands, at least 1")
        check("rule", isinstance(self.rule, Rule), "jdml.islands.auto(), dense(…) or sparse(…)")
        if self.delay is not None:
            check("every", not is_automatic, "a number of steps, because it has a delay")
            in_round = is_int_at_least(self.delay, 0) and self.delay <= int(self.every)
            check("delay", in_round, f"0 to {self.every} steps, the length of a round")
        check("weight", self.weight is None or 0 < self.weight < math.inf, "a number above 0")
        check("grace", 0 < self.grace < math.inf, "seconds above 0")
        check("patience", self.patience > 0, "seconds above 0")
        check("max_age", is_int_at_least(self.max_age, 0), "a number of rounds, at least 0")
        is_valid = self.anchor_every is None or is_int_at_least(self.anchor_every, 1)
        check("anchor_every", is_valid, "a number of rounds, at least 1")
        if not isinstance(self.key, str | os.PathLike | None):  # the value may be a secret
            raise ValueError("An island's key must be the path of a file from write_key.")

    @property
    def beat(self) -> float:
        """The seconds between two heartbeats, unless a round takes more than four times as long."""
        return self.grace / 5

    def seed(self, seed: int = 0) -> int:
        """A seed for the order of this island's data, which differs from those of other names."""
        return zlib.crc32(f"{self.name} {seed}".encode()) >> 1  # 31 bits, to fit an int32


class Clock:
    """The sources of time. The tests' simulation replaces them."""

    now = staticmethod(time.monotonic)
    wall = staticmethod(time.time)
    sleep = staticmethod(time.sleep)
