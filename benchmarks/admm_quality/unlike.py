"""The loss after a number of rounds, when eight workers have different classes of images.

    python -m benchmarks.admm_quality.unlike [--model CNN] [--only ADMM SCAFFOLD]

Fashion-MNIST is sorted by class and cut into equal parts, so a worker sees two classes. Each method
is tuned for each number of rounds, with the seed 0: all get the same factors for the learning rate,
which falls to 0, and FedDyn and FedADMM also three penalties. The table has medians of other seeds.
"""

import dataclasses
import itertools
from pathlib import Path
from typing import NamedTuple

import numpy as np
import tyro
from rich.table import Table

from benchmarks.admm_quality import rivals
from benchmarks.admm_quality.training import (
    FASHION_MNIST,
    OPTIMIZERS,
    LocalSteps,
    Method,
    Setting,
    draw_problem,
    train,
)
from benchmarks.harness.machine import console_of_tables, machine

TUNING_SEED = 0
PENALTIES = 0.1, 0.3, 1.0


class Contender(NamedTuple):
    """A method, the name of its inner optimizer, and the penalties that tuning tries."""

    name: str
    optimizer: str
    method: Method
    penalties: tuple[float, ...] = (0.0,)


CONTENDERS = [
    *(
        Contender(name, optimizer, LocalSteps(optimizer, name == "ADMM"))
        for optimizer in ("SGD", "SGD, momentum", "AdamW")
        for name in ("local SGD", "ADMM")
    ),
    Contender("SCAFFOLD", "SGD", rivals.scaffold),
    Contender("FedDyn", "SGD", rivals.fed_dyn, PENALTIES),
    Contender("FedADMM", "SGD", rivals.fed_admm, PENALTIES),
]


@dataclasses.dataclass(frozen=True)
class Options:
    """Tunes each method, and trains it with further seeds."""

    data: Path = FASHION_MNIST
    model: str = "MLP"
    only: tuple[str, ...] = ()
    """The names of the methods to run; by default all."""
    workers: int = 8
    period: int = 16
    rounds: tuple[int, ...] = (25, 50, 100)
    factors: tuple[float, ...] = (1 / 16, 1 / 8, 1 / 4, 1 / 2, 1, 2)
    """Multiples of the optimizer's usual learning rate."""
    seeds: tuple[int, ...] = (4, 5, 6)


def measure(options: Options, contender: Contender, rounds: int) -> str:
    """Returns the median loss with the best setting, and that setting."""

    def last_loss(setting: Setting, seed: int = TUNING_SEED) -> float:
        longest = options.period * max(options.rounds)
        problem = draw_problem(options.data, options.model, options.workers, longest, seed, True)
        (loss,) = train(options.model, contender.method, options.period, 1, problem, setting)
        return float(np.nan_to_num(loss, nan=np.inf))

    usual_rate = OPTIMIZERS[contender.optimizer][1]
    settings = [
        Setting(rounds * options.period, factor * usual_rate, penalty=penalty)
        for factor, penalty in itertools.product(options.factors, contender.penalties)
    ]
    best = min(settings, key=last_loss)
    loss = np.median([last_loss(best, seed) for seed in options.seeds])
    penalty = f", {best.penalty:g}" if best.penalty else ""
    return f"{loss:.3f} ({best.peak:g}{penalty})"


def main(options: Options) -> None:
    """Prints the table."""
    if unknown := set(options.only) - {x.name for x in CONTENDERS}:
        raise SystemExit(f"--only: there is no method {min(unknown)!r}.")
    caption = "The validation loss, and in brackets the peak learning rate and the penalty"
    table = Table("method", "optimizer", *(f"{x} rounds" for x in options.rounds), caption=caption)
    console = console_of_tables()
    for contender in CONTENDERS:
        if contender.name in options.only or not options.only:
            cells = [measure(options, contender, rounds) for rounds in options.rounds]
            console.print(contender.name, contender.optimizer, *cells, sep=" | ")
            table.add_row(contender.name, contender.optimizer, *cells)
    console.print(table, machine("jax"), sep="\n")


if __name__ == "__main__":
    main(tyro.cli(Options))
