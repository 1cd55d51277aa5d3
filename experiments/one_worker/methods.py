"""The methods to compare, and the part of the data that each step of them reads."""

from collections.abc import Callable
from typing import Any, NamedTuple

import optax

from jdml.optimize import (
    Method,
    accelerated,
    dual_newton,
    gradient_descent,
    lbfgs,
    newton_cg,
    newton_cholesky,
    quasi_newton,
    saga,
    sdca,
    sdna,
    sgd,
    svrg,
)

RATES = (0.0003, 0.001, 0.003, 0.01, 0.03, 0.1, 0.3)
"""Learning rates that each method tries if it has one. The others find their own step sizes."""


class Entry(NamedTuple):
    """A method of the comparison.

    Attributes:
      make: Creates the method from a seed, the number of samples and a learning rate.
      passes: Passes over the data per step, from the number of samples; ``None`` if the number
        depends on the step (conjugate gradients, line searches) and is counted.
      rates: The learning rates to try.
    """

    make: Callable[[int, int, Any], Method]
    passes: Callable[[int], float] | None = None
    rates: tuple[float | None, ...] = (None,)


def _sgd(seed: int, num_samples: int, rate: float) -> Method:
    def schedule(step: Any) -> Any:
        return rate / (1 + step / num_samples)

    return sgd(optax.sgd(schedule), seed=seed)


def _quasi_newton_passes(num_samples: int) -> float:
    """Ten updates of 32 samples, and a Hessian product over 256."""
    return (10 * 32 + 256) / num_samples


FAMILIES: dict[str, dict[str, Entry]] = {
    "first order, all samples": {
        "gradient descent": Entry(lambda *_: gradient_descent()),
        "accelerated": Entry(lambda *_: accelerated()),
    },
    "first order, one sample": {
        "SGD": Entry(_sgd, lambda n: 1 / n, RATES),
        "SVRG": Entry(lambda seed, n, rate: svrg(rate, seed=seed), lambda n: 3, RATES),
        "SAGA": Entry(lambda seed, n, rate: saga(rate, seed=seed), lambda n: 1, RATES),
    },
    "second order": {
        "L-BFGS": Entry(lambda *_: lbfgs()),
        "Newton-CG": Entry(lambda *_: newton_cg()),
        "Newton-Cholesky": Entry(lambda *_: newton_cholesky()),
        "stochastic quasi-Newton": Entry(
            lambda seed, n, rate: quasi_newton(scale=rate, seed=seed), _quasi_newton_passes, RATES
        ),
    },
    "dual": {
        "SDCA": Entry(lambda seed, *_: sdca(seed=seed), lambda n: 1),
        "SDNA": Entry(lambda seed, *_: sdna(seed=seed), lambda n: 1),
        "dual Newton": Entry(lambda *_: dual_newton()),
    },
}
"""The methods in each panel of the picture."""
