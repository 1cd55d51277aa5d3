"""The paces by name, with one scale of learning rates: a server's rule and a worker's chain."""

import functools
from typing import NamedTuple

import optax

from experiments.tuning import RateSearch
from jdml.communicate.pace import (
    Rule,
    add,
    asynchronous,
    average,
    backup,
    dc_asgd,
    stale_synchronous,
    synchronous,
)

SEARCH = RateSearch((0.05, 0.1, 0.2, 0.4, 0.8, 1.6, 3.2, 6.4, 12.8), start=0.8)
"""The learning rates among which each method gets its best."""

_sgd = functools.cache(optax.sgd)  # a single object, so that compiled programs can be reused
_GRADIENTS = optax.identity()


class Method(NamedTuple):
    """A rule for the server and an Optax chain for the workers."""

    rule: Rule
    tx: optax.GradientTransformation


def method(name: str, num_workers: int, learning_rate: float, compensation: float = 0.04) -> Method:
    """Every method moves the model by the learning rate times the mean gradient of N pushes.

    Args:
      name: ``BSP``, ``SSP s = 4``, ``asynchronous``, ``DC-ASGD`` or ``backup b = 2``.
      num_workers: N.
      learning_rate: Learning rate for one clock.
      compensation: λ of DC-ASGD.

    Raises:
      ValueError: the name is another one.
    """
    step, share = _sgd(learning_rate), 1 / num_workers
    kind, _, number = name.partition(" = ")
    if (kind in ("SSP s", "backup b")) != number.isdecimal():
        kind = ""
    if kind == "BSP":
        return Method(Rule(synchronous(), average()), step)
    if kind == "SSP s":
        return Method(Rule(stale_synchronous(int(number)), add(share)), step)
    if kind == "asynchronous":
        return Method(Rule(asynchronous(), add(share)), step)
    if kind == "DC-ASGD":  # the server takes the step, with corrected gradients
        compensated = dc_asgd(learning_rate * share, compensation)
        return Method(Rule(asynchronous(), compensated), _GRADIENTS)
    if kind == "backup b":
        return Method(Rule(backup(int(number)), average()), step)
    raise ValueError(
        f"unknown method {name!r}; expected BSP, asynchronous, DC-ASGD, 'SSP s = 4' or 'backup b = "
        "2', with any number."
    )
