"""The comparisons, with the settings that ``--tune`` tries and those that are timed."""

import dataclasses
from typing import NamedTuple

from benchmarks.time_to_loss.worker import Setting

TUNING_SEED = 0


class Pair(NamedTuple):
    """A method of jdml, and the method of PyTorch that it is compared with."""

    ours: Setting
    theirs: Setting


@dataclasses.dataclass(frozen=True)
class Comparison:
    """Methods that train on the same batches.

    Attributes:
      timed: The settings that run to the goal with each seed and rate.
      tried: The settings among which they were chosen.
      pairs: Without them, each program's soonest method is compared.
      exact: Its last loss sets the goal of each seed; without it, the task has a goal.
      paced: Further settings, of which only the time of a step is measured.
    """

    timed: tuple[Setting, ...]
    tried: tuple[Setting, ...]
    pairs: tuple[Pair, ...] = ()
    exact: Setting | None = None
    paced: tuple[Setting, ...] = ()


def _of_pairs(*pairs: Pair) -> Comparison:
    """Tuning tries three learning rates for each method, and two ranks for PowerSGD."""
    timed = tuple(dict.fromkeys(setting for pair in pairs for setting in reversed(pair)))
    tried = tuple(
        dataclasses.replace(setting, learning_rate=rate, rank=rank)
        for setting in timed
        for rank in ((2, 8) if setting.rank else (None,))
        for rate in (0.025, 0.05, 0.1)
    )
    return Comparison(timed, tried, pairs)


_LOCAL_SGD = Setting("torch", "local SGD", 0.1, period=16)
_TEXT = (
    Setting("torch", "fp16", 3e-3),
    Setting("torch", "local SGD", 3e-3, period=8),
    Setting("jdml", "int4", 3e-3),
    Setting("jdml", "local SGD", 3e-3, period=8, codec="int4"),
)

COMPARISONS = {
    "images": _of_pairs(
        Pair(Setting("jdml", "int8", 0.1), Setting("torch", "fp16", 0.1)),
        Pair(Setting("jdml", "PowerSGD", 0.1, rank=8), Setting("torch", "PowerSGD", 0.1, rank=8)),
        Pair(Setting("jdml", "ADMM", 0.1, period=16), _LOCAL_SGD),
        Pair(Setting("jdml", "ADMM", 0.1, period=16, codec="int4"), _LOCAL_SGD),
    ),
    "text": Comparison(timed=_TEXT, tried=_TEXT, exact=Setting("torch", "exact", 3e-3)),
    "unlike": _of_pairs(
        Pair(
            Setting("jdml", "ADMM", 0.05, period=16), Setting("torch", "local SGD", 0.05, period=16)
        )
    ),
}
