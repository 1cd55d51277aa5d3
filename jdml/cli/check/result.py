"""The types for one self-test of ``jdml check`` and for its result."""

import dataclasses
from collections.abc import Callable
from typing import Any, Literal, NamedTuple

import jax

Status = Literal["ok", "slow", "skipped", "FAILED"]


class CheckResult(NamedTuple):
    """The result of a check, with its figures or its reason in a few words."""

    status: Status
    text: str


@dataclasses.dataclass(frozen=True)
class Check:
    """One self-test, shown as one line of the report.

    Attributes:
      name: The name in the report.
      run: Runs the check. Every process calls it and gets the same status.
      remedy: Advice to print if the check fails or is slow.
      lower: Lowers the check's program from shapes, which also works without attached devices.
    """

    name: str
    run: Callable[[], CheckResult]
    remedy: str
    lower: Callable[[], jax.stages.Lowered] | None = None


def skipped(name: str, reason: str) -> Check:
    """Returns a placeholder for a check that cannot run on these devices."""
    return Check(name, lambda: CheckResult("skipped", reason), "")


def relative_error(found: Any, expected: Any) -> Any:
    """``|found - expected| / |expected|`` for float32 arrays of NumPy or of JAX."""
    return (((found - expected) ** 2).sum() / (expected**2).sum()) ** 0.5


def compared(errors: dict[str, tuple[float, float]]) -> CheckResult:
    """Checks each named ``(relative error, tolerance)`` pair. A NaN error always fails."""
    too_large = {name: pair for name, pair in errors.items() if not pair[0] <= pair[1]}
    if too_large:
        name, (error, limit) = next(iter(too_large.items()))
        return CheckResult("FAILED", f"{name} differs by {error:.1e}, more than {limit:.1e}")
    error, limit = max(errors.values(), key=lambda pair: pair[0] / (pair[1] or 1))
    return CheckResult("ok", f"error {error:.1e}, limit {limit:.1e}")
