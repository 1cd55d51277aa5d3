"""The settings of one island."""

import dataclasses
import math
import os
import re
import time
import zlib

from jdml.islands.rules import Rule, dense


@dataclasses.dataclass(frozen=True)
class Island:
    """One of the independent jobs that train a model through a store.

    ``every``, ``rule``, ``keep_all`` and the key must be the same on all islands. The others are
    each island's own, and may change when it starts again.

    Attributes:
      store: A folder, ``s3://bucket/prefix`` or ``gs://bucket/prefix`` that all islands can write.
      name: Letters, digits, ``-`` and ``_``; no two running islands have the same.
      every: Steps of a round. A slower island sends fewer when a faster one has sent its change.
      min: This island closes no round until so many islands have delivered a change.
      rule: :func:`dense` or :func:`sparse`.
      delay: By default a round is applied when it arrives, and training waits only if it has not
        arrived after ``every`` more steps. With a number, it is applied exactly so many steps after
        the change was sent, and no round is cut short: without faults the job is then reproducible.
      grace: Seconds without a step or a transfer after which an island is not waited for.
      patience: Seconds for which training waits for a store that fails, before the run is saved
        and ends with an error.
      max_age: Work that has missed more rounds than this is dropped.
      anchor_every: Rounds between stored anchors. By default at least 8, and so many that their
        changes have twice the bytes of an anchor.
      keep_all: Whether old changes and anchors stay in the store. Otherwise it keeps the two newest
        anchors and the changes after the older one.
      key: A file from :func:`write_key`. Every object in the store is then encrypted and
        authenticated, and all islands need the same key.

    Raises:
      ValueError: a setting is out of range.
    """

    store: str | os.PathLike[str]
    name: str
    every: int = 30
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

    def __post_init__(self) -> None:
        def check(name: str, right: bool, expected: str) -> None:
            if not right:
                raise ValueError(
                    f"An island's {name} is {getattr(self, name)!r}; expected {expected}."
                )

        def count(value: object, least: int) -> bool:
            return isinstance(value, int) and value >= least

        is_name = isinstance(self.name, str) and re.fullmatch(r"[\w-]{1,64}", self.name, re.ASCII)
        check("store", bool(os.fspath(self.store)), "a folder, s3://… or gs://…")
        check("name", bool(is_name), "1 to 64 letters, digits, - or _, such as home")
        check("every", count(self.every, 1), "a number of steps, at least 1")
        check("min", count(self.min, 1), "a number of islands, at least 1")
        check("rule", isinstance(self.rule, Rule), "jdml.islands.dense(…) or sparse(…)")
        in_round = self.delay is None or (count(self.delay, 0) and self.delay <= self.every)
        check("delay", in_round, f"0 to {self.every} steps, the length of a round")
        check("grace", 0 < self.grace < math.inf, "seconds above 0")
        check("patience", self.patience > 0, "seconds above 0")
        check("max_age", count(self.max_age, 0), "a number of rounds, at least 0")
        rounds = self.anchor_every is None or count(self.anchor_every, 1)
        check("anchor_every", rounds, "a number of rounds, at least 1")
        if not isinstance(self.key, str | os.PathLike | None):  # the value may be a secret
            raise ValueError("An island's key must be the path of a file from write_key.")

    @property
    def beat(self) -> float:
        """The most seconds between two signs of life."""
        return self.grace / 5

    def seed(self, seed: int = 0) -> int:
        """A seed for the order of this island's data, which differs from those of other names."""
        return zlib.crc32(f"{self.name} {seed}".encode()) >> 1


class Clock:
    """The time, which a simulation replaces."""

    now = staticmethod(time.monotonic)
    wall = staticmethod(time.time)
    sleep = staticmethod(time.sleep)
