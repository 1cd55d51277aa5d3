"""The results of a comparison, and the JSON file that holds them."""

import dataclasses
import json
from pathlib import Path
from typing import Any

from benchmarks.time_to_loss.curve import Curve, Point
from benchmarks.time_to_loss.worker import Setting


@dataclasses.dataclass(frozen=True)
class Run:
    """A setting's run with one seed over one link."""

    setting: Setting
    library: str
    """Such as ``"jax 0.12.1"``."""
    rate: float | None
    """Mbit/s; None without a limit."""
    seed: int
    goal: float
    curve: Curve

    @property
    def seconds_per_step(self) -> float:
        return self.curve[-1].seconds / self.curve[-1].step

    @property
    def bytes_per_step(self) -> float:
        return self.curve[-1].sent / self.curve[-1].step


@dataclasses.dataclass(frozen=True)
class Results:
    """All that was measured in a comparison."""

    comparison: str
    machine: str
    parameters: int
    workers: int
    step_seconds: dict[str, float] = dataclasses.field(default_factory=dict)
    """The time of a step that exchanges nothing, for each version of JAX."""
    runs: list[Run] = dataclasses.field(default_factory=list)
    """Those that train until the goal."""
    short_runs: list[Run] = dataclasses.field(default_factory=list)
    """Those of further methods, which only measure the time of a step."""

    def write(self, path: Path) -> None:
        """Replaces the file."""
        path.write_text(json.dumps(dataclasses.asdict(self)))

    @classmethod
    def read(cls, path: Path) -> Results:
        """Reads the file of :meth:`write`."""
        fields = json.loads(path.read_text())
        runs = {name: [_read_run(**run) for run in fields[name]] for name in ("runs", "short_runs")}
        return cls(**fields | runs)


def _read_run(setting: dict[str, Any], curve: list[list[float]], **others: Any) -> Run:
    return Run(Setting(**setting), curve=[Point(*point) for point in curve], **others)
