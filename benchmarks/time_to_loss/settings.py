"""The comparisons, with the settings that ``--tune`` tries and those that are timed."""

import dataclasses
from typing import NamedTuple

from benchmarks.time_to_loss.problem import Split
from benchmarks.time_to_loss.worker import Setting

TUNING_SEED = 0


class Comparison(NamedTuple):
    """Methods that train on the same batches."""

    split: Split
    settings: tuple[Setting, ...]


COMPARISONS = {
    "all-reduce": Comparison(
        "random",
        (
            Setting("torch", "f32", 0.1),
            Setting("torch", "fp16", 0.1),
            Setting("torch", "PowerSGD", 0.1, rank=8),
            Setting("jdml", "int8", 0.1),
            Setting("jdml", "int8, one message", 0.1),
            Setting("jdml", "PowerSGD", 0.1, rank=8),
        ),
    ),
    "local": Comparison(
        "random",
        (
            Setting("torch", "local SGD", 0.1),
            Setting("jdml", "ADMM", 0.1, rho=0.02),
            Setting("jdml", "ADMM from consensus", 0.1, rho=0.003),
            Setting("jdml", "ADMM from consensus, int8", 0.1, rho=0.003),
        ),
    ),
    "unlike": Comparison(
        "by class",
        (
            Setting("torch", "local SGD", 0.05),
            Setting("jdml", "ADMM", 0.05, rho=0.1),
            Setting("jdml", "ADMM from consensus", 0.05, rho=0.1),
        ),
    ),
}


def candidates(setting: Setting) -> list[Setting]:
    """The settings of a method that tuning tries: three for a dense all-reduce, or else six."""

    def varied(rates: tuple[float, ...], **others: float) -> list[Setting]:
        return [dataclasses.replace(setting, learning_rate=rate, **others) for rate in rates]

    if setting.rho:
        return [x for rho in (0.003, 0.02, 0.1) for x in varied((0.05, 0.1), rho=rho)]
    if setting.rank:
        return [x for rank in (2, 8) for x in varied((0.025, 0.05, 0.1), rank=rank)]
    if setting.method == "local SGD":
        return varied((0.025, 0.035, 0.05, 0.07, 0.1, 0.14))
    return varied((0.025, 0.05, 0.1))
