"""Compares the outcome of a step with that of its reference, and allows for rounding.

This is the core of ``verify``. Probes show how much of an error rounding explains.
"""

import math
from typing import Any

import jax
import jax.numpy as jnp

from jdml.compiler.costs.compiled.program import count_device_bytes
from jdml.sharding.multihost.arrays import to_host
from jdml.step.verify.outcome import (
    LOSS,
    ArrayDistance,
    StepOutcome,
    compute_distances,
    relative_errors,
)
from jdml.step.verify.reference import Reference
from jdml.step.verify.result import Verification, find_undecided
from jdml.step.verify.rounding import RoundingTolerances
from jdml.tracing.walk import is_float

_MAX_PROBES = 12
"""The number of probes after which an unexplained error counts as a difference.

Discontinuous results, such as an accuracy or a ReLU near zero, change in only some probes.
"""

_MIN_GROUP_BYTES = 50_000_000
"""Errors are computed in groups of up to this many bytes per device, or the largest array's."""

_NOTHING = StepOutcome(None, {}, {}, {}, {})
"""Replaces an outcome in order to free its arrays."""


class Comparison:
    """The outcomes of a step and of its reference, with the state and weights ``before`` both.

    :meth:`judge` frees the arrays whose errors are settled, so callers must not keep the outcomes.

    Attributes:
      expected: The reference's outcome. After :meth:`judge`, it has only the loss and gradients.
    """

    def __init__(self, actual: StepOutcome, expected: StepOutcome, before: StepOutcome) -> None:
        self._actual = actual
        self.expected = expected
        old = {path: before.weights[path] for path in expected.weights if path in before.weights}
        is_updated = to_host(_flag_updated(old, expected.weights))
        updated = {path: weight for path, weight in old.items() if is_updated[path]}
        self._before = before._replace(weights=updated)

    def errors(self, outcome: StepOutcome) -> StepOutcome:
        """Returns the relative errors of an outcome, as Python floats."""
        # On CPUs, a program for all arrays would allocate two more copies of the state.
        sizes = self._count_bytes()
        first, *others = _group_by_size(sizes, max([_MIN_GROUP_BYTES, *sizes.values()]))
        errors = to_host(relative_errors(outcome, self.expected.select(first), self._before))
        for names in others:
            part = self.expected.select(names)._replace(gradients={})
            errors = errors.merge(to_host(relative_errors(outcome, part, self._before)))
        return jax.tree.map(float, errors)

    def pop_update_errors(self) -> dict[str, float]:
        """Returns the errors of the updated weights, and excludes them from later comparisons."""
        errors = self.errors(self._actual).weights
        self.expected = self.expected._replace(weights={})
        return errors

    def judge(
        self,
        reference_name: str,
        tolerance: float,
        reference: Reference | None = None,
        room: float = math.inf,
    ) -> Verification:
        """Returns the verdict.

        Args:
          reference_name: Where the reference has run.
          tolerance: The relative error that counts as rounding.
          reference: If given, its probes raise the tolerance where rounding needs it.
          room: The bytes per device that the expected outcome may keep during a probe, beside its
            gradients.
        """
        errors = self.errors(self._actual)
        measured = RoundingTolerances(errors.by_name(), tolerance)
        step_distances = self._distances(self._actual) if reference and measured.exceeded else {}
        self._actual = _NOTHING._replace(loss=self._actual.loss)
        undecided: tuple[str, ...] = ()
        if reference and measured.exceeded:
            self._widen_tolerances(measured, step_distances, reference, room)
            undecided = find_undecided(measured.errors, measured.limits)
        self.expected = self.expected.select(())  # Keeps only the loss and the gradients.
        self._before = _NOTHING
        num_zeros, is_finite = to_host(_inspect_gradients(self.expected.gradients))
        not_finite = "gradients that are not finite in your own program either"
        return Verification(
            reference_name,
            float(to_host(self._actual.loss).mean()),
            float(to_host(self.expected.loss).mean()),
            errors={path: measured.errors[path] for path in errors.gradients},
            tolerance=max((measured.limits[path] for path in errors.gradients), default=tolerance),
            other_errors={name: measured.errors[name] for name in errors.non_gradients()},
            tolerances=measured.limits,
            not_compared=() if is_finite else (not_finite,),
            num_zeros=int(num_zeros),
            undecided=undecided,
        )

    def _widen_tolerances(
        self,
        tolerances: RoundingTolerances,
        step_distances: dict[str, ArrayDistance],
        reference: Reference,
        room: float,
    ) -> None:
        """Widens ``tolerances`` in place, by probing until rounding explains the step's errors.

        Probes measure the loss, the gradients, and only those other arrays whose errors are too
        large. If these do not fit beside a probe, they take turns.
        """
        exceeded = set(tolerances.exceeded)
        sizes = {name: size for name, size in self._count_bytes().items() if name in exceeded}
        for turn, names in enumerate(_group_by_size(sizes, room)):
            if turn > 0:
                self.expected = _NOTHING  # The rerun needs its memory.
                self.expected = reference.run()
            self.expected = self.expected.select(names)
            probed_names = self.expected.by_name().keys() if turn == 0 else set(names)
            for seed in range(1, _MAX_PROBES + 1):
                tolerances.widen(*self._measure_probe(reference, seed, names), step_distances)
                # Another probe may still show that an undecided array is zero except for rounding.
                undecided = find_undecided(tolerances.errors, tolerances.limits)
                if probed_names.isdisjoint([*tolerances.exceeded, *undecided]):
                    break

    def _count_bytes(self) -> dict[str, int]:
        """Returns the bytes per device of each expected array, except the loss and gradients."""
        arrays = self.expected.non_gradients()
        return {name: count_device_bytes(arrays[name]) for name in arrays if name != LOSS}

    def _measure_probe(
        self, reference: Reference, seed: int, names: list[str]
    ) -> tuple[dict[str, float], dict[str, ArrayDistance]]:
        """Runs a probe, and returns its relative errors and its distances."""
        outcome, start = reference.probe(seed)
        outcome = outcome.select(names)
        old = self._before.weights
        if updated := {path: new for path, new in outcome.weights.items() if path in old}:
            rebased = _rebase_updates(updated, start, old)
            outcome = outcome._replace(weights=outcome.weights | rebased)
        return self.errors(outcome).by_name(), self._distances(outcome)

    def _distances(self, outcome: StepOutcome) -> dict[str, ArrayDistance]:
        return jax.tree.map(float, to_host(compute_distances(outcome, self.expected)))


def _group_by_size(sizes: dict[str, int], limit: float) -> list[list[str]]:
    """Returns at least one group of names. Each is within the limit, or has a single name."""
    groups: list[list[str]] = [[]]
    used = 0
    for name, size in sizes.items():
        if groups[-1] and used + size > limit:
            groups.append([])
            used = 0
        groups[-1].append(name)
        used += size
    return groups


@jax.jit
def _inspect_gradients(gradients: dict[str, jax.Array]) -> tuple[jax.Array, jax.Array]:
    """Returns how many gradients are zero, and whether all are finite."""
    is_zero = [jnp.all(gradient == 0) for gradient in gradients.values()]
    is_finite = [jnp.isfinite(gradient).all() for gradient in gradients.values()]
    return jnp.array(is_zero, bool).sum(), jnp.array(is_finite, bool).all()


@jax.jit
def _rebase_updates(
    new: dict[str, Any], start: dict[str, Any], old: dict[str, Any]
) -> dict[str, Any]:
    """Returns ``old + (new - start)``: a probe's updates, applied to the unperturbed weights."""
    floats = {path: x for path, x in new.items() if jnp.issubdtype(x.dtype, jnp.floating)}
    return new | {path: old[path] + (x - start[path]) for path, x in floats.items()}


@jax.jit
def _flag_updated(old: dict[str, Any], new: dict[str, Any]) -> dict[str, Any]:
    """Checks for each weight that its new value is no closer to zero than to the old one.

    The error of an updated weight counts relative to its change. But a step may return gradients,
    which have the weights' paths and shapes. Their large distance from the old weights would hide
    their errors, so they must not count as updated weights.
    """
    flags: dict[str, Any] = dict.fromkeys(old, True)
    for path, weight in old.items():
        if is_float(weight):
            value = new[path].astype(weight.dtype)
            flags[path] = jnp.abs(value - weight).mean() <= jnp.abs(value).mean()
    return flags
