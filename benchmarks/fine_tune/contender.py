"""The name of a contender, and the record of its run."""

from __future__ import annotations

import dataclasses
import json
import re
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

TORCH = "torch "
ISLANDS = "islands "


def method_and_interval(name: str) -> tuple[str, int]:
    """Splits ``"METHOD every H"``; a method without the last words exchanges in every step."""
    found = re.fullmatch(r"(.+) every ([1-9]\d*)", name)
    return (found[1], int(found[2])) if found else (name, 1)


class Point(NamedTuple):
    """A model that all workers have: steps of one worker in it, seconds until then, its loss."""

    steps: float
    seconds: float
    loss: float


@dataclass
class Record:
    """One run of a contender over one kind of link.

    Attributes:
      name: The contender.
      points: The validations, in order; the run ends with the first that reaches the target.
      sent_bytes: Bytes per step on the interface of the worker that sent most.
      step_s: Median seconds of a step, for local steps in lockstep.
      waiting: The share of the time for which exchanges stop the training, if it is known.
      machine: Processor, versions and date.
    """

    name: str
    points: list[Point] = field(default_factory=list)
    sent_bytes: float = 0.0
    step_s: float | None = None
    waiting: float | None = None
    machine: str = ""

    def reached(self, target: float) -> Point | None:
        """The first validation with at most this loss."""
        return next((point for point in self.points if point.loss <= target), None)

    def save(self, file: Path) -> None:
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(json.dumps(dataclasses.asdict(self)) + "\n")

    @classmethod
    def load(cls, file: Path) -> Record:
        content = json.loads(file.read_text())
        return cls(**content | {"points": [Point(*point) for point in content["points"]]})
