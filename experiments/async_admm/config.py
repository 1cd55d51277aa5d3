"""Options of the asynchronous ADMM experiment, and their defaults: a minute on two CPU cores."""

import dataclasses
from pathlib import Path
from typing import Annotated

from jdml.recipes.options import Among, Count, Folder, NotNegative, Options, Positive, Seed

CLOCKS = ("even", "one slow worker", "heavy tails")
RHOS = (0.05, 0.1, 0.15, 0.2, 0.3, 0.5)
"""Penalties that each barrier tries."""


@dataclasses.dataclass(frozen=True)
class Config(Options):
    """Logistic regression by ADMM that does not wait for all workers, in simulated time."""

    out: Folder = Path("runs/async_admm")
    """Folder for the metrics, the summary and the picture."""

    workers: Count = 16
    """Number of workers, N, each with the same number of samples."""
    barriers: tuple[tuple[int, int], ...] = ((16, 1), (12, 2), (8, 2), (8, 8), (4, 8), (1, 16))
    """``S τ``: the number of reports for which a round waits, and the maximum age of a report."""
    clocks: Annotated[tuple[str, ...], Among(CLOCKS)] = CLOCKS
    """Models of the workers' times."""
    seeds: tuple[Seed, ...] = (0, 1)
    """Seeds of the division of the samples and of the times."""
    slowdown: Positive = 4.0
    """Factor by which worker 0 is slower, in the model with a slow worker."""
    sigma: NotNegative = 0.1
    """Standard deviation of the logarithm of the times, except for the heavy-tailed ones."""
    tail: Positive = 2.0
    """Exponent of the heavy-tailed times: P(time > t) falls as t^-tail; their median is 1."""

    rho: Positive | None = None
    """Penalty ρ of ADMM; by default each barrier gets the fastest of six, from 0.05 to 0.5."""
    ridge: Positive = 1.0
    """Strength of the squared penalty on the weights, relative to sum_k f_k."""
    solver_steps: Count = 12
    """Steps of L-BFGS with which a worker solves its problem in a round."""
    virtual_seconds: Positive = 180.0
    """Length of a run; the unit is the median time to solve a worker's problem."""
    target: Positive = 1e-6
    """Target for the relative difference of the objective from that of the central solver."""

    def __post_init__(self) -> None:
        super().__post_init__()
        for barrier in self.barriers:
            if not (1 <= barrier[0] <= self.workers and barrier[1] >= 1):
                raise ValueError(
                    f"--barriers {barrier}: expected 1 <= S <= {self.workers} and τ >= 1."
                )
