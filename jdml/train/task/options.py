"""The keyword arguments of ``Trainer``, validated and collected in one dataclass.

Only checks that are independent of the model are made here. The rest follow during planning.
"""

import dataclasses
import re
from typing import Any, Literal, get_args

import jax
from flax import nnx

from jdml._checks import check_choice, check_number, is_int, refuse
from jdml.compiler.options import PlanOptions
from jdml.train import Privacy

OptimizerPaths = Literal["auto", "short", "full"]


@dataclasses.dataclass(frozen=True, kw_only=True, eq=False)
class TrainerOptions(PlanOptions):
    """The options that ``Trainer`` shares with ``jdml.jit``, and its own; see its docstring.

    Raises:
      ValueError: an option is invalid, or two options are incompatible.
    """

    key: jax.Array | int = 0
    privacy: Privacy | None = None
    ema: float | None = None
    optimizer_paths: OptimizerPaths = "auto"
    skip_not_finite: bool = False
    local_steps: bool | Literal["auto"] = "auto"

    def __post_init__(self) -> None:
        super().__post_init__()
        self._check_values()
        self._check_combinations()

    @property
    def caller(self) -> str:
        """The prefix of error messages."""
        return "Trainer"

    @property
    def allows_inexact_accumulation(self) -> bool:
        """Whether a given ``accumulate`` averages the micro-batches if no exact split exists."""
        return True

    @property
    def asks_for_local_steps(self) -> bool:
        """Whether the user has passed ``local_steps=True``."""
        return self.local_steps not in ("auto", False)

    def _check_values(self) -> None:
        check_choice(self.caller, "optimizer_paths", self.optimizer_paths, get_args(OptimizerPaths))
        check_choice(self.caller, "local_steps", self.local_steps, ("auto", True, False))
        hint = "it is the decay"
        check_number(self.caller, "ema", self.ema, above=0, below=1, optional=True, hint=hint)
        if not (is_int(self.key) or isinstance(self.key, jax.Array)):
            refuse(self.caller, "key", self.key, "an int, or a key of jax.random")
        if not isinstance(self.privacy, Privacy | None):
            expected = "a jdml.train.Privacy, as from sampler.privacy(...)"
            refuse(self.caller, "privacy", self.privacy, expected)
        _check_frozen(self.frozen)

    def _check_combinations(self) -> None:
        if self.privacy is not None and self.ema is not None:
            raise ValueError(
                "Trainer: ema= does not work with privacy, whose step has no model state."
            )
        if self.privacy is not None and self.fsdp_codec is not None:
            raise ValueError(
                "Trainer: fsdp_codec= does not work with privacy, whose bound on an example's "
                "influence needs exact sums. Leave one of them out."
            )
        given = {"privacy": self.privacy is not None, "local_steps": self.asks_for_local_steps}
        for other, is_given in given.items():
            if self.precision == "float16" and is_given:
                raise ValueError(
                    f"Trainer: precision='float16' needs a loss scale, which does not work with "
                    f"{other}=. Use 'bfloat16', or leave one of them out."
                )


def _check_frozen(frozen: Any) -> None:
    expected = "a regular expression such as '^encoder/', or a function of such a path"
    if isinstance(frozen, str):
        try:
            re.compile(frozen)
        except re.error as error:
            refuse("Trainer", "frozen", frozen, expected, f"this one is invalid: {error}")
    # NNX filters are callable too, but they do not accept a path alone.
    elif isinstance(frozen, type) or type(frozen).__module__ == nnx.filterlib.__name__:
        hint = "to train only adapters, pass jdml.train.all_but('lora')"
        refuse("Trainer", "frozen", frozen, expected, hint)
    elif not (frozen is None or callable(frozen)):
        refuse("Trainer", "frozen", frozen, expected)
