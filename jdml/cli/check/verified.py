"""What the checks that call ``verify`` share."""

import contextlib
import logging
import warnings
from collections.abc import Iterator

from jdml.step.verify.result import Verification
from jdml.step.verify.rounding import min_tolerance


def list_errors(verification: Verification) -> dict[str, tuple[float, float]]:
    """Returns each array's ``(relative error, tolerance)``, under its name in the report."""
    names = {path: f"the gradient of {path}" for path in verification.errors}
    errors = (verification.other_errors | verification.errors).items()
    # Where rounding could hide an error, the comparison is inconclusive, so the strictest
    # tolerance applies.
    limits = verification.tolerances | dict.fromkeys(verification.undecided, min_tolerance(0))
    return {names.get(x, x): (error, limits[x]) for x, error in errors}


@contextlib.contextmanager
def quietly() -> Iterator[None]:
    """Suppresses warnings and sharding logs.

    The report already names any mismatch, and performance advice on this model would not help the
    user.
    """
    logger = logging.getLogger("jdml.sharding")
    was_disabled = logger.disabled
    logger.disabled = True
    try:
        with warnings.catch_warnings(action="ignore", category=UserWarning):
            yield
    finally:
        logger.disabled = was_disabled
