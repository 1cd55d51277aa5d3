"""Options of the experiment on linear models, and their defaults: some minutes on two CPU cores."""

import dataclasses
from pathlib import Path
from typing import Annotated

from experiments.linear.data import DATA
from experiments.linear.methods import DIVISIONS, METHODS
from jdml.recipes.options import Among, Count, Folder, Options, Positive, Within


@dataclasses.dataclass(frozen=True)
class Config(Options):
    """Fits two logistic regressions by every method, with data partitioned in three ways."""

    out: Folder = Path("runs/linear")
    """Folder for the metrics, the summary and the picture."""
    data: Annotated[tuple[str, ...], Among(tuple(DATA))] = tuple(DATA)
    """Data sets."""
    methods: Annotated[tuple[str, ...], Among(tuple(METHODS))] = tuple(METHODS)
    """Methods."""
    divisions: Annotated[tuple[str, ...], Among(DIVISIONS)] = DIVISIONS
    """Ways to partition the data."""

    workers: Annotated[int, Within(least=2)] = 8
    """Number of simulated workers; partitioning by both needs a number with two factors."""
    accuracy: Positive = 1e-6
    """Relative distance from the minimum at which a method has finished."""
    max_rounds: Count = 4000
    """Maximum number of rounds."""
    max_seconds: Positive = 10.0
    """Maximum computing time in seconds."""
    shrink: Count = 1
    """Use only one of this many samples, for a quick test."""
