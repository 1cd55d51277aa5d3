"""The options of the methods, with the defaults of a fine-tuning."""

import dataclasses
from typing import ClassVar

from jdml.recipes.methods import MethodOptions


@dataclasses.dataclass(frozen=True, kw_only=True)
class FineTuning(MethodOptions):
    beta2: ClassVar[float] = 0.999
    fine_tuning: ClassVar[bool] = True
    weight_decay: float = 0.0
