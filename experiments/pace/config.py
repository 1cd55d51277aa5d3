"""Options of the pace experiment, and their defaults: about a CPU minute."""

import dataclasses
from pathlib import Path
from typing import Annotated, Literal

from experiments.pace.methods import SEARCH, method
from experiments.tuning import RateSearch
from jdml.recipes.options import Among, Count, Folder, NotNegative, Options, Positive, Seed

WALL_RATE = 0.4
"""Default learning rate in wall time, where the noise of the times would mislead a search."""
CLOCKS = ("one slow worker", "heavy tails")
METHODS = (
    "BSP",
    "SSP s = 1",
    "SSP s = 4",
    "SSP s = 16",
    "asynchronous",
    "DC-ASGD",
    "backup b = 1",
    "backup b = 2",
)


@dataclasses.dataclass(frozen=True)
class Config(Options):
    """Trains on digits with several paces and compares the loss against time."""

    out: Folder = Path("runs/pace")
    """Folder for the metrics, the summary and the picture, with a subfolder for each backend."""
    backend: Literal["virtual", "threads", "ray"] = "virtual"
    """virtual: simulated time; threads, ray: wall time, with a thread or a process per worker."""
    methods: tuple[str, ...] = METHODS
    """Methods to run, with any s and any b; the first is the baseline."""
    clocks: Annotated[tuple[str, ...], Among(CLOCKS)] = CLOCKS
    """Models of the workers' delays."""
    workers: Count | None = None
    """Number of workers; by default 32 in virtual time, 4 in wall time."""
    seeds: tuple[Seed, ...] = (0, 1)
    """Seeds of the initial model, the samples' order and the delays; wall time uses the first."""

    seconds: Positive | None = None
    """Length of a run: virtual seconds (default 240), or wall seconds (default 5)."""
    step_wall_seconds: Positive = 0.02
    """In wall time, seconds per unit of delay that a worker sleeps in every step."""
    slowdown: Positive = 4.0
    """Delay of worker 0 in the model with a slow worker; all others have 1."""
    sigma: NotNegative = 0.1
    """Standard deviation of the logarithm of the delays, in the model with a slow worker."""
    tail: Positive = 2.0
    """Exponent of the heavy-tailed delays: P(delay > t) is proportional to t^-tail; median 1."""

    target: Positive = 0.7
    """Training loss to reach, nats per image."""
    evaluations: Count = 120
    """Evaluations per run; the loss in between is interpolated."""
    batch: Count = 8
    """Images per worker and step."""
    hidden: Count = 32
    """Units of the network's hidden layer."""
    learning_rate: Positive | None = None
    """Learning rate for the mean of all workers' updates of one clock, for every method. By default
    each method gets its best in virtual time, and 0.4 in wall time."""
    compensation: NotNegative = 0.04
    """λ of DC-ASGD."""

    def __post_init__(self) -> None:
        super().__post_init__()
        for name in self.methods:
            method(name, 1, self.search.start)
        if self.num_workers < 3:
            raise ValueError(f"--workers must be at least 3, got {self.num_workers}.")

    @property
    def num_workers(self) -> int:
        return self.workers or (32 if self.backend == "virtual" else 4)

    @property
    def search(self) -> RateSearch:
        """The learning rates to try."""
        if self.backend == "virtual":
            return SEARCH.unless_given(self.learning_rate)
        return SEARCH.unless_given(self.learning_rate or WALL_RATE)

    @property
    def length(self) -> float:
        """Length of a run, in the seconds of its backend."""
        return self.seconds or (240.0 if self.backend == "virtual" else 5.0)

    @property
    def unit(self) -> str:
        """The unit of time of this backend."""
        return "virtual seconds" if self.backend == "virtual" else "wall seconds"
