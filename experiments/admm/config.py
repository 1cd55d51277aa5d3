"""Options of the ADMM experiment, and their defaults: a few minutes on two CPU cores."""

import dataclasses
from pathlib import Path
from typing import Annotated, Any

from jdml.models import ConvNetConfig
from jdml.recipes.options import (
    Among,
    Count,
    Folder,
    Fraction,
    NotNegative,
    Options,
    Positive,
    Seed,
    Within,
)

VARIANTS: dict[str, dict[str, Any]] = {
    "rho 0.1": {"rho": 0.1},
    "rho 1": {"rho": 1.0},
    "rho 10": {"rho": 10.0},
    "rho 1, over-relaxed 1.6": {"rho": 1.0, "over_relaxation": 1.6},
    "rho 0.1, adaptive": {"rho": 0.1, "adaptive": True},
    "rho 10, adaptive": {"rho": 10.0, "adaptive": True},
    "rho 10, adaptive, over-relaxed 1.6": {"rho": 10.0, "adaptive": True, "over_relaxation": 1.6},
}
"""Options of ``consensus_admm`` for the convex problems."""
LBFGS = "all-reduce, L-BFGS"
"""The baseline of these variants."""


@dataclasses.dataclass(frozen=True)
class UnlikeConfig:
    """The comparison with local SGD and the all-reduce on convex problems with non-IID data."""

    rounds: Count = 50
    """Number of exchanges."""
    local_steps: Count = 8
    """Steps of gradient descent from one exchange to the next."""
    rates: tuple[Positive, ...] = (
        0.005,
        0.01,
        0.015,
        0.02,
        0.03,
        0.05,
        0.07,
        0.1,
        0.15,
        0.2,
        0.3,
        0.5,
    )
    """Learning rates to try; also decaying to 0 with local steps, and larger without them."""


@dataclasses.dataclass(frozen=True)
class NetworkConfig:
    """The network, and its training by each method."""

    rounds: Count = 50
    """Number of exchanges."""
    local_steps: Count = 16
    """Steps from one exchange to the next for ADMM and averaging; synchronous SGD takes one."""
    rho: Positive = 0.3
    """Penalty ρ of ADMM."""
    alpha: Positive = 0.3
    """Concentration of each digit's distribution; if small, few workers have the digit."""
    batch: Count = 16
    """Images per worker and step."""
    learning_rate: Positive = 0.03
    """Learning rate of SGD; with the large batch, the best of several multiples of it."""
    momentum: Fraction = 0.9
    """Momentum of SGD; workers with their own models also have their own momentum."""
    test_images: Annotated[int, Within(least=1, most=1796)] = 360
    """Number of test images, of 1,797 in total."""
    model: ConvNetConfig = dataclasses.field(
        default_factory=lambda: ConvNetConfig(widths=(8, 16), hidden=32)
    )
    """Shape of the network."""


@dataclasses.dataclass(frozen=True)
class Config(Options):
    """Fits convex models and a network by consensus ADMM."""

    out: Folder = Path("runs/admm")
    """Folder for the metrics, the summary and the pictures."""
    workers: Count = 8
    """Number of workers, each on its own (simulated) device."""
    seeds: tuple[Seed, ...] = (0, 1, 2)
    """Seeds of the network's runs; the first also divides the samples of the convex problems."""

    variants: Annotated[tuple[str, ...], Among(tuple(VARIANTS))] = tuple(VARIANTS)
    """Variants of ADMM for the convex problems."""
    rounds: Count = 100
    """Number of exchanges for a convex problem."""
    local_steps: Count = 30
    """Steps of L-BFGS from one exchange to the next."""
    ridge: Positive = 1.0
    """Strength of the squared penalty of the logistic regression, relative to sum_k f_k."""
    sparsity: NotNegative = 0.05
    """Strength of the lasso's penalty, relative to the mean of the f_k (scikit-learn's alpha)."""
    unlike: UnlikeConfig = dataclasses.field(default_factory=UnlikeConfig)
    """Options for the comparison on non-IID data."""
    network: NetworkConfig = dataclasses.field(default_factory=NetworkConfig)
    """Options for the network."""
