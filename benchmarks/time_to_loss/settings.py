"""The comparisons, with the settings that ``--do tune`` tries and those that are timed."""

import dataclasses
from typing import Any, NamedTuple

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
      pairs: Without them, each program's fastest method is compared.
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
        for rate in (0.05, 0.1, 0.2)
    )
    return Comparison(timed, tried, pairs)


_FP16 = Setting("torch", "fp16", 0.1)
_LOCAL_SGD = Setting("torch", "local SGD", 0.1, period=16)


def _for_text(program: str, method: str, **others: Any) -> Setting:
    """All methods have the learning rate with which the exact run ends lowest."""
    return Setting(program, method, 3e-3, **others)


_TEXT = Comparison(
    timed=(
        _for_text("torch", "fp16"),
        _for_text("torch", "PowerSGD", rank=8),
        _for_text("torch", "local SGD", period=16),
        _for_text("jdml", "int4"),
        _for_text("jdml", "local SGD", period=4, codec="int4"),
    ),
    tried=(
        _for_text("torch", "fp16"),
        *(_for_text("torch", "PowerSGD", rank=rank) for rank in (8, 32)),
        *(_for_text("torch", "local SGD", period=period) for period in (4, 8, 16)),
        _for_text("torch", "local SGD", period=16, warm_up=32),
        *(_for_text("jdml", codec) for codec in ("int8", "int4", "int2")),
        *(_for_text("jdml", "local SGD", period=period, codec="int4") for period in (2, 4, 8)),
        _for_text("jdml", "ADMM", period=4, codec="int4"),
    ),
    exact=_for_text("torch", "exact"),
    paced=(_for_text("jdml", "exact"), _for_text("jdml", "int8")),
)

COMPARISONS = {
    "images": _of_pairs(
        Pair(Setting("jdml", "int8", 0.1), _FP16),
        Pair(Setting("jdml", "int4", 0.1), _FP16),
        Pair(Setting("jdml", "PowerSGD", 0.1, rank=8), Setting("torch", "PowerSGD", 0.1, rank=8)),
        Pair(Setting("jdml", "local SGD", 0.1, period=16), _LOCAL_SGD),
        Pair(Setting("jdml", "local SGD", 0.1, period=16, codec="int4"), _LOCAL_SGD),
        Pair(Setting("jdml", "ADMM", 0.1, period=16), _LOCAL_SGD),
        Pair(Setting("jdml", "ADMM", 0.1, period=16, codec="int4"), _LOCAL_SGD),
    ),
    "text": _TEXT,
}
