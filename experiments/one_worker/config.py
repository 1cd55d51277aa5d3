"""Options of the one-worker experiment, and their defaults: a minute on two CPU cores."""

import dataclasses
from pathlib import Path
from typing import Annotated

from experiments.linear.data import DATA
from experiments.one_worker.methods import FAMILIES
from jdml.recipes.options import Among, Count, Folder, Options, Positive, Seed

METHODS = tuple(name for family in FAMILIES.values() for name in family)


@dataclasses.dataclass(frozen=True)
class Config(Options):
    """Minimizes one objective by the methods of jdml.optimize, on one device."""

    out: Folder = Path("runs/one_worker")
    """Folder for the metrics, the summary and the picture."""
    data: Annotated[str, Among(tuple(DATA))] = "digits"
    """Data set: ``digits`` has many more samples than columns, ``words`` fewer."""
    strength: Positive = 0.1
    """λ of the penalty ``λ/2 |w|²``; the smaller it is, the longer first-order methods take."""
    methods: Annotated[tuple[str, ...], Among(METHODS)] = METHODS
    """Methods."""
    passes: Count = 40
    """Maximum number of passes over the data for each method."""
    accuracy: Positive = 1e-8
    """Relative distance from the minimum at which a method has finished."""
    seed: Seed = 0
    """Seed of the methods that draw samples."""
