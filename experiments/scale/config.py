"""Options of the scale experiment, and their defaults: about a CPU minute."""

import dataclasses
from pathlib import Path

from experiments.pace.methods import SEARCH, method
from jdml.recipes.options import Count, Folder, NotNegative, Options, Positive, Seed

METHODS = ("BSP", "SSP s = 1", "SSP s = 4", "asynchronous", "backup b = 50")


@dataclasses.dataclass(frozen=True)
class Config(Options):
    """Simulates up to a thousand workers in virtual time, and measures what this costs."""

    out: Folder = Path("runs/scale")
    """Folder for the metrics, the summary and the picture."""

    workers: tuple[Count, ...] = (100, 1000)
    """Numbers of workers for measuring the simulation; training uses the last one."""
    methods: tuple[str, ...] = METHODS
    """Paces."""
    seed: Seed = 0
    """Seed of the initial model, the samples and the times."""
    virtual_seconds: Positive = 40.0
    """Length of a training run; the unit is the median time of a step."""
    tail: Positive = 3.0
    """Exponent of the step times: P(time > t) is proportional to t^-tail; their median is 1."""
    latency_virtual_seconds: NotNegative = 0.01
    """Latency of a message in one direction."""
    events: Count = 60_000
    """Events per measurement of the simulation, without gradients and without a network."""

    evaluations: Count = 40
    """Evaluations per training run."""
    batch: Count = 1
    """Images per worker and step."""
    hidden: Count = 32
    """Units of the network's hidden layer."""
    learning_rate: Positive | None = None
    """Learning rate for the mean of all workers' updates of one clock; by default each method gets
    the one with its lowest final loss."""
    target: Positive = 1.0
    """Training loss to reach, nats per image."""

    def __post_init__(self) -> None:
        super().__post_init__()
        for name in self.methods:
            for count in self.workers:
                method(name, count, SEARCH.start).rule.check(count)
