"""The result of ``verify``, and its message.

``verify`` compares a step with a single-device reference. Each array is *equal* if its
error is within the tolerance for rounding, *differing* if it is not, and *undecided* if the error
is large but the tolerance is even larger.
"""

import dataclasses
import math
import statistics
from typing import NamedTuple

from jdml._checks import abridged
from jdml.runtime.printable import for_print
from jdml.runtime.wording import counted
from jdml.step.verify.outcome import ABSOLUTE_TOLERANCE, LOSS

_COARSE_TOLERANCE = 0.1
"""A tolerance above this value is reported, because it may hide a bug."""

_LARGEST_ERROR = 1 / 3
"""Above this relative error, rounding is indistinguishable from a bug such as a factor of two."""

_SMALL_ERROR = 0.05
"""Up to this relative error, an array counts as equal even if its tolerance reaches 100 %."""

_KINDS = {
    "metric": "the metrics",
    "result": "the results",
    "state": "the new state",
    "update": "the updated weights",
}


class ExchangeError(NamedTuple):
    """What the codec (lossy compression) of ``mean_gradients`` does to one weight's gradient.

    Attributes:
      error: The norm of the error over that of the exact mean.
      lost: The share of the nonzero entries whose error is as large as they are.
      max_error, max_lost: The largest values of the two that are normal for this codec.
    """

    error: float
    lost: float
    max_error: float
    max_lost: float

    @property
    def is_harmful(self) -> bool:
        """Whether the error or the share of lost entries exceeds its limit."""
        return self.error > self.max_error or self.lost > self.max_lost

    def __str__(self) -> str:
        if self.error > self.max_error:
            return f"is off by {self.error:.0%} (limit {self.max_error:.0%})"
        return f"loses {self.lost:.0%} of its entries (limit {self.max_lost:.0%})"


@dataclasses.dataclass(frozen=True)
class Verification:
    """The result of ``verify``, for a Trainer or ``jdml.jit``; true if the step is shown equal.

    It is false if something differs, if rounding hides the answer (see ``undecided``), and if the
    codec of ``mean_gradients`` or ``jdml.jit`` harms a gradient (see ``harmed``).

    Attributes:
      reference: Where the user's program has run, and whether it was sharded for lack of memory.
      loss, reference_loss: The losses of the step and of that program. For ``jdml.jit``, this is
        the mean of the first loss whose gradients are compared, or NaN if there is none.
      errors: For each trained weight, the norm of its gradient's error over the gradient's norm.
        A gradient that is zero except for rounding may be measured against a typical one instead.
      tolerance: The largest error of a gradient that counts as rounding.
      other_errors: The relative errors of the loss, of the metrics, and of the changes of state and
        weights, under names such as ``"the state norm/mean"``.
      tolerances: What counts as rounding for each entry of ``errors`` and ``other_errors``.
      not_compared: What could not be compared, and why.
      codec_errors: If a codec compresses what FSDP or a pipeline's stages send, the gradients'
        errors with it. All other attributes describe the step without that codec.
      num_zeros: How many gradients are exactly zero, and so prove nothing.
      undecided: The entries of ``errors`` and ``other_errors`` with a large error that rounding may
        explain, the worst first. The check is inconclusive for them.
      remedy: How to verify with less rounding.
      update_errors: With a codec in ``mean_gradients``, the relative error of each weight's update
        against that of the same optimizer without it. These errors do not fail the check.
      exchange_errors: For each weight that goes through that codec, the relative ``error`` of its
        mean gradient and the share of its entries that are ``lost``. A value above its limit,
        ``max_error`` or ``max_lost``, is set to zero if it proves harmless.
      uncompressed: The weights that ``uncompressed=`` already exempts from that codec.
      codec_remedy: How to exempt the harmed weights.
      rounded_error: If the comparison was repeated with exact float32 matmuls, the largest error
        with the devices' default ones. All other attributes then describe the repetition.
    """

    reference: str
    loss: float
    reference_loss: float
    errors: dict[str, float]
    tolerance: float
    _: dataclasses.KW_ONLY
    other_errors: dict[str, float] = dataclasses.field(default_factory=dict)
    tolerances: dict[str, float] = dataclasses.field(default_factory=dict)
    not_compared: tuple[str, ...] = ()
    codec_errors: dict[str, float] = dataclasses.field(default_factory=dict)
    num_zeros: int = 0
    undecided: tuple[str, ...] = ()
    remedy: str = "verify the model with a higher precision"
    update_errors: dict[str, float] = dataclasses.field(default_factory=dict)
    exchange_errors: dict[str, ExchangeError] = dataclasses.field(default_factory=dict)
    uncompressed: tuple[str, ...] = ()
    codec_remedy: str = ""
    rounded_error: float | None = None

    @property
    def harmed(self) -> list[str]:
        """The weights whose gradients the codec changes far more than usual, the worst first."""
        errors = self.exchange_errors
        harmed = [path for path, x in errors.items() if x.is_harmful]
        return sorted(harmed, key=lambda path: -max(errors[path].error, errors[path].lost))

    @property
    def differing(self) -> list[str]:
        """The weights whose gradients differ or are not finite, the worst first."""
        return self._beyond_rounding(self.errors)

    @property
    def others_differing(self) -> list[str]:
        """The entries of ``other_errors`` that differ, the worst first."""
        return self._beyond_rounding(self.other_errors)

    def _beyond_rounding(self, errors: dict[str, float]) -> list[str]:
        # Unlike ``>``, the negated comparison also selects NaN errors.
        wrong = [x for x in errors if not errors[x] <= self.tolerances.get(x, self.tolerance)]
        return sorted(wrong, key=lambda name: -errors[name])

    @property
    def _has_loss(self) -> bool:
        return bool(self.errors) or not math.isnan(self.reference_loss)

    @property
    def differs(self) -> bool:
        """Whether the loss or any array differs by more than rounding explains."""
        if not self._has_loss:
            return bool(self.others_differing)
        margin = ABSOLUTE_TOLERANCE + self.tolerances.get(LOSS, self.tolerance) * abs(
            self.reference_loss
        )
        is_close = abs(self.loss - self.reference_loss) <= margin
        # If a finite loss has an entry in ``other_errors``, then ``others_differing`` judges it
        # instead of ``is_close``, because that entry allows for a loss that is about zero.
        is_measured = LOSS in self.other_errors and math.isfinite(self.loss)
        return not (is_close or is_measured) or bool(self.differing or self.others_differing)

    def __bool__(self) -> bool:
        return not self.differs and not self.undecided and not self.harmed

    def __str__(self) -> str:
        losses = self.loss, self.reference_loss
        if self._has_loss and not any(map(math.isfinite, losses)):
            return for_print(
                f"cannot compare the step with {self.reference}, because the loss is not finite "
                f"on either ({self.loss} and {self.reference_loss}); check the batch, the weights "
                "and the loss function"
            )
        if self.differs:
            parts = self._describe_differences()
        elif self.undecided:
            parts = self._describe_undecided()
        else:
            parts = [] if self.harmed else self._describe_equal()
        if self.harmed:
            is_otherwise_equal = not parts
            parts += self._describe_harm()
            if is_otherwise_equal:
                parts.append(f"the exact gradients equal those of {self.reference}")
        if self.rounded_error is not None:
            parts.append(
                "compared with exact float32 matmuls, because the default precision of these "
                f"devices left differences of up to {self.rounded_error:.2%} open"
            )
        return for_print("; ".join([*parts, *(f"not compared: {x}" for x in self.not_compared)]))

    def _describe_harm(self) -> list[str]:
        errors, harmed = self.exchange_errors, self.harmed
        named = abridged([f"{path} {errors[path]}" for path in harmed], 8)
        return [
            f"the codec harms {len(harmed)} of {len(self.errors)} gradients: {named}",
            self.codec_remedy,
        ]

    def _describe_undecided(self) -> list[str]:
        errors = self.errors | self.other_errors
        named = abridged([_format_error(name, errors[name]) for name in self.undecided], 4)
        return [
            f"cannot tell whether the step equals {self.reference}{self._describe_losses()}",
            f"rounding alone may explain these large differences: {named}",
            f"to decide, {self.remedy}",
        ]

    def _describe_losses(self) -> str:
        if not self._has_loss:
            return ""
        return f": the loss is {self.loss:.6g} against {self.reference_loss:.6g}"

    def _describe_equal(self) -> list[str]:
        # The second word of a name is its kind, as in "the metric accuracy".
        present = {name.split()[1] for name in self.other_errors}
        others = ", ".join(name for kind, name in _KINDS.items() if kind in present)
        if not self._has_loss:
            return [f"the step equals {self.reference}", f"compared: {others or 'nothing'}"]
        gradients = "the gradient" if len(self.errors) == 1 else f"all {len(self.errors)} gradients"
        parts = [f"the loss and {gradients} equal those of {self.reference}"]
        if others:
            parts.append(f"also equal: {others}")
        if self.codec_errors:
            path, error = max(self.codec_errors.items(), key=lambda pair: pair[1])
            parts.append(f"the codec then changes a gradient by up to {error:.2%} ({path})")
        if self.update_errors:
            # The largest error would mislead: it is often that of a gradient near zero, which Adam
            # scales up. `harmed` names the weights whose errors matter.
            median = statistics.median(self.update_errors.values())
            parts.append(f"the codec changes the median update by {median:.2%}")
        elif self.exchange_errors:
            median = statistics.median(x.error for x in self.exchange_errors.values())
            parts.append(f"the codec changes the median gradient by {median:.2%}")
        if self.num_zeros > len(self.errors) / 4:  # Typical of a zero-initialized head.
            zeros = counted(self.num_zeros, "gradient is", "gradients are")
            parts.append(
                f"but {zeros} zero; if those weights are to be trained, verify again after a step"
            )
        if self.tolerance > _COARSE_TOLERANCE:
            parts.append(
                f"but up to {self.tolerance:.0%} of a gradient counts as rounding, so verify the "
                "model with a higher precision too"
            )
        return parts

    def _describe_differences(self) -> list[str]:
        line = f"the step differs from {self.reference}{self._describe_losses()}"
        if named := [_format_error(path, self.errors[path]) for path in self.differing]:
            line += f", and {len(named)} of {len(self.errors)} gradients differ: "
        others = [
            _format_error(x, self.other_errors[x]) for x in self.others_differing if x != LOSS
        ]
        return [
            line + abridged(named, 8),
            *([f"different: {abridged(others, 8)}"] if others else []),
        ]


def find_undecided(errors: dict[str, float], tolerances: dict[str, float]) -> tuple[str, ...]:
    """Returns the entries whose error is within tolerance but too large to trust, worst first."""

    def is_hidden(name: str) -> bool:
        # A tolerance of 100 % would accept a gradient of zero.
        limit = _SMALL_ERROR if tolerances[name] >= 1 else _LARGEST_ERROR
        return limit < errors[name] <= tolerances[name]

    return tuple(sorted(filter(is_hidden, errors), key=lambda name: -errors[name]))


def _format_error(name: str, error: float) -> str:
    if math.isnan(error):
        return f"{name} (not finite)"
    return name if math.isinf(error) else f"{name} by {error:.2%}"
