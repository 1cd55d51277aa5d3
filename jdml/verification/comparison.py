"""Compares the outcome of a step with that of its reference, and allows for rounding."""

import contextlib
import logging
import warnings
from collections.abc import Callable, Iterator
from typing import Any

import jax
import jax.numpy as jnp

from jdml.sharding.host_arrays import to_host
from jdml.verification.outcome import ArrayDistance, StepOutcome, compute_distances, relative_errors
from jdml.verification.result import Verification, find_undecided
from jdml.verification.rounding import RoundingTolerances

Probe = Callable[[int], StepOutcome]
"""Runs the reference with weights whose last bits depend on a seed; see :func:`rebase_updates`."""

_MAX_PROBES = 12
"""The number of probes after which an unexplained error counts as a difference.

Discontinuous results, such as an accuracy or a ReLU near zero, change in only some probes.
"""


class Comparison:
    """The outcomes of a step and of its reference, with the state and weights ``before`` both."""

    def __init__(self, actual: StepOutcome, expected: StepOutcome, before: StepOutcome) -> None:
        self._actual = actual
        self._expected = expected
        self._before = before

    def errors(self, outcome: StepOutcome) -> StepOutcome:
        """Returns the relative errors of an outcome, as Python floats."""
        return jax.tree.map(float, to_host(relative_errors(outcome, self._expected, self._before)))

    def pop_update_errors(self) -> dict[str, float]:
        """Returns the errors of the updated weights, and excludes them from later comparisons."""
        errors = self.errors(self._actual).weights
        self._expected = self._expected._replace(weights={})
        return errors

    def judge(self, reference_name: str, tolerance: float, probe: Probe | None) -> Verification:
        """Returns the verdict. With a ``probe``, the tolerance grows where rounding needs it."""
        errors = self.errors(self._actual)
        measured = RoundingTolerances(errors.by_name(), tolerance)
        undecided: tuple[str, ...] = ()
        if probe is not None and measured.are_exceeded:
            undecided = self._widen_tolerances(measured, probe)
        num_zeros, is_finite = to_host(_inspect_gradients(self._expected.gradients))
        not_finite = "gradients that are not finite in your own program either"
        return Verification(
            reference_name,
            float(to_host(self._actual.loss).mean()),
            float(to_host(self._expected.loss).mean()),
            errors={path: measured.errors[path] for path in errors.gradients},
            tolerance=max((measured.limits[path] for path in errors.gradients), default=tolerance),
            other_errors={name: measured.errors[name] for name in errors.non_gradients()},
            tolerances=measured.limits,
            not_compared=() if is_finite else (not_finite,),
            num_zeros=int(num_zeros),
            undecided=undecided,
        )

    def _widen_tolerances(self, tolerances: RoundingTolerances, probe: Probe) -> tuple[str, ...]:
        """Widens ``tolerances`` in place, by probing until rounding explains the step's errors.

        Returns:
          The names of the *undecided* arrays, whose errors are tolerated but too large to trust.
        """
        step_distances = self._distances(self._actual)
        for seed in range(1, _MAX_PROBES + 1):
            probed = probe(seed)
            tolerances.widen(self.errors(probed).by_name(), self._distances(probed), step_distances)
            del probed  # The next probe needs its memory.
            undecided = find_undecided(tolerances.errors, tolerances.limits)
            # Another probe may still show that an undecided array is zero except for rounding.
            if not tolerances.are_exceeded and not undecided:
                break
        return undecided

    def _distances(self, outcome: StepOutcome) -> dict[str, ArrayDistance]:
        return jax.tree.map(float, to_host(compute_distances(outcome, self._expected)))


@jax.jit
def _inspect_gradients(gradients: dict[str, jax.Array]) -> tuple[jax.Array, jax.Array]:
    """Returns how many gradients are zero, and whether all are finite."""
    is_zero = [jnp.all(gradient == 0) for gradient in gradients.values()]
    is_finite = [jnp.isfinite(gradient).all() for gradient in gradients.values()]
    return jnp.array(is_zero, bool).sum(), jnp.array(is_finite, bool).all()


@jax.jit
def rebase_updates(
    new: dict[str, Any], start: dict[str, Any], old: dict[str, Any]
) -> dict[str, Any]:
    """Returns ``old + (new - start)``: a probe's updates, applied to the unperturbed weights."""
    floats = {path: x for path, x in new.items() if jnp.issubdtype(x.dtype, jnp.floating)}
    return new | {path: old[path] + (x - start[path]) for path, x in floats.items()}


@contextlib.contextmanager
def without_warnings() -> Iterator[None]:
    """Silences the step that ``verify`` runs.

    The real step gives its own warnings. This one would also report the traffic of the gradients
    that it returns.
    """

    def drop(_: logging.LogRecord) -> bool:
        return False

    (log := logging.getLogger("jdml.train")).addFilter(drop)
    try:
        with warnings.catch_warnings(action="ignore", category=UserWarning):
            yield
    finally:
        log.removeFilter(drop)
