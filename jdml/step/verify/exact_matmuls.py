"""Repeats ``verify`` with exact float32 matmuls, if the default ones could hide a bug.

``verify`` compares a distributed step with the user's single-device program. By default, TPUs round
the operands of a float32 matmul to bfloat16, and GPUs to TF32. In a deep model this changes
gradients as much as a bug would. The first comparison still uses that precision, because it checks
the step that really runs. If it finds a difference, its verdict is final.
"""

import dataclasses
from collections.abc import Callable, Iterable

import jax

from jdml.compiler.step_plan import StepPlan
from jdml.step.verify.result import Verification
from jdml.step.verify.rounding import SUM_EPSILON, min_tolerance


def settle_with_exact_matmuls(
    rounded: Verification,
    compare_exactly: Callable[[], Verification | None],
    plans: Iterable[StepPlan],
) -> Verification:
    """Returns the final verdict, which is the same in all processes.

    Args:
      rounded: The verdict with the default precision.
      compare_exactly: Traces and compares both sides again, with the tolerances of float32. It
        returns None if that does not fit in memory.
      plans: How jdml runs each of the step's losses; only the attention kernels are read.
    """
    largest_error = max((rounded.errors | rounded.other_errors).values(), default=0.0)
    # Errors that are within the tolerance for exact matmuls need no second comparison.
    if rounded.differs or largest_error <= min_tolerance(SUM_EPSILON):
        return rounded
    with jax.default_matmul_precision("highest"):
        exact = compare_exactly()
    if exact is None:
        note = "the step with exact float32 matmuls, for lack of memory"
        remedy = "verify fewer or shorter examples"
        return dataclasses.replace(
            rounded, not_compared=(*rounded.not_compared, note), remedy=remedy
        )
    notes = exact.not_compared
    if any(map(_has_splash, plans)):
        notes += ("splash attention with exact matmuls, which it lacks; tiles ran instead",)
    return dataclasses.replace(exact, not_compared=notes, rounded_error=largest_error)


def _has_splash(plan: StepPlan) -> bool:
    """Checks whether any attention of a loss runs as splash attention, the kernel for TPUs."""
    return any(site.implementation == "splash" for site in plan.attention.report.replaced)
