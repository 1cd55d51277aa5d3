"""Combines the metrics of an evaluation's batches on the host.

A metric that has a formula of totals (see ``jdml.compiler.analysis.totals``) gets its value for all
examples together. Any other is the weighted mean of its values in the batches.
"""

import dataclasses
from collections.abc import Mapping
from typing import Any

import jax.numpy as jnp
import numpy as np

from jdml.compiler.analysis.totals.formulas import FedTotals, Terms
from jdml.compiler.analysis.totals.roles import CONSTANT_KINDS, RoleKind

LeafSizes = tuple[int, ...]
"""The number of examples in each leaf of a batch that has a batch dim."""

_ADDED_KINDS = (RoleKind.SUM, RoleKind.SIZE)


class TermTotals:
    """The terms of one metric, combined over the batches so far.

    Attributes:
      is_valid: Whether all batches had the same formula and the same constants.
      feedback: The totals that a second pass must apply to the examples.
    """

    def __init__(self, terms: Terms, weight: float) -> None:
        self._formula = terms.formula
        self._values = _read_terms(terms)
        self._weights = _get_weights(terms, weight)
        self.is_valid = True
        self.feedback = [TermTotals(x, weight) for x in terms.feedback]

    def add(self, terms: Terms | None, weight: float) -> None:
        """Adds the terms of another batch; None if the metric has no formula for its shape."""
        is_same = terms is not None and terms.formula.matches(self._formula)
        self.is_valid &= is_same
        if terms is None or not self.is_valid:
            return
        weights = _get_weights(terms, weight)
        self._weights += weights
        for index, new in enumerate(_read_terms(terms)):
            old, kind = self._values[index], self._formula.kinds[index]
            if kind in _ADDED_KINDS:
                self._values[index] = old + new
            elif kind is RoleKind.MAX:
                self._values[index] = np.maximum(old, new)
            elif kind is RoleKind.MIN:
                self._values[index] = np.minimum(old, new)
            elif kind in CONSTANT_KINDS:
                self.is_valid &= np.array_equal(old, new, equal_nan=True)
            elif weights[index]:  # A mean of no examples may be NaN.
                share = weights[index] / self._weights[index]
                self._values[index] = new if share == 1 else old + share * (new - old)
        self.is_valid &= len(terms.feedback) == len(self.feedback)
        for totals, fed_terms in zip(self.feedback, terms.feedback, strict=False):
            totals.add(fed_terms, weight)
            self.is_valid &= totals.is_valid

    def repeat(self, copies: int) -> None:
        """Counts every batch so far ``copies`` times."""
        self._weights *= copies
        for index, kind in enumerate(self._formula.kinds):
            if kind in _ADDED_KINDS:
                self._values[index] = self._values[index] * copies
        for totals in self.feedback:
            totals.repeat(copies)

    def compute(self) -> np.ndarray:
        """Returns the metric for all examples."""
        values = list(self._values)
        for index, law in enumerate(self._formula.size_laws):
            if law is not None:
                exponent, offset = law
                values[index] = values[index] ** exponent + offset
        return np.asarray(self._formula.apply(values))


@dataclasses.dataclass
class _BatchGroup:
    """The summed weights and the weighted sums of the metrics of some batches."""

    weight: float = 0
    sums: dict[str, np.ndarray] = dataclasses.field(default_factory=dict)


class MetricTotals:
    """The metrics of one pass over the batches.

    Attributes:
      num_batches: The number of batches so far.
    """

    def __init__(self) -> None:
        self.num_batches = 0
        self._terms: dict[str, TermTotals] = {}
        self._shapes: dict[str, tuple[int, ...]] = {}
        # Batches with a count are in the group None. The weights of the others follow from their
        # sizes, once it is known which leaves hold the examples.
        self._groups: dict[LeafSizes | None, _BatchGroup] = {}

    def add(
        self,
        metrics: Mapping[str, Any],
        terms: Mapping[str, Terms],
        count: Any,
        sizes: LeafSizes,
    ) -> None:
        """Adds a batch's results. ``count`` is that of ``with_count``, or None."""
        weight = 1.0 if count is None else float(count)
        group = self._groups.setdefault(sizes if count is None else None, _BatchGroup())
        group.weight += weight
        for name, value in metrics.items():
            self._check_shape(name, np.shape(value))
            # A batch with a count of 0 may have a NaN mean, which must not enter the sum.
            weighted = weight * np.asarray(value, np.float64) if weight else np.zeros(value.shape)
            group.sums[name] = group.sums.get(name, 0.0) + weighted

        num_examples = min(sizes, default=1) if count is None else weight
        if not self.num_batches:
            self._terms = {name: TermTotals(x, num_examples) for name, x in terms.items()}
        else:
            for name, totals in self._terms.items():
                totals.add(terms.get(name), num_examples)
        self.num_batches += 1

    def repeat(self, copies: int) -> None:
        """Counts every batch so far ``copies`` times."""
        self.num_batches *= copies
        for totals in self._terms.values():
            totals.repeat(copies)
        for group in self._groups.values():
            group.weight *= copies
            group.sums = {name: total * copies for name, total in group.sums.items()}

    @property
    def has_counts(self) -> bool:
        """Whether the loss has returned a count."""
        return None in self._groups

    @property
    def has_counted_nothing(self) -> bool:
        """Whether the loss has returned a count of 0 for every batch."""
        return not any(group.weight for group in self._groups.values())

    @property
    def has_feedback(self) -> bool:
        """Whether a metric needs a second pass, unless there is only one batch."""
        return any(totals.is_valid and totals.feedback for totals in self._terms.values())

    def get_fed_totals(self) -> FedTotals:
        """Returns the totals that the second pass applies to the examples."""
        fed_totals = {}
        for name, totals in self._terms.items():
            if totals.is_valid and totals.feedback:
                fed_totals[name] = [np.float32(x.compute()) for x in totals.feedback]
        return fed_totals

    def take_second_pass(self, second: MetricTotals) -> None:
        """Replaces the terms of the metrics with feedback by those of the second pass."""
        for name, totals in self._terms.items():
            if totals.is_valid and totals.feedback:
                self._terms[name] = second._terms[name]

    def list_averaged(self) -> list[str]:
        """Returns the metrics that are means over the batches, for lack of a formula."""
        if self.num_batches == 1:
            return []
        return [x for x in self._shapes if x not in self._terms or not self._terms[x].is_valid]

    def compute(self) -> dict[str, Any]:
        """Returns the metrics as Python numbers or lists."""
        averaged = self.list_averaged()
        results = {}
        for name, shape in self._shapes.items():
            if self.has_counted_nothing:
                value = np.full(shape, np.nan)
            elif name in averaged or self.num_batches == 1:
                value = self._average(name)
            else:
                value = self._terms[name].compute()
            results[name] = np.asarray(value, np.float64).tolist()
        return results

    def _average(self, name: str) -> np.ndarray:
        total, total_weight = np.zeros(self._shapes[name]), 0.0
        for sizes, group in self._groups.items():
            factor = 1 if sizes is None else self._count_examples(name, sizes)
            total += factor * group.sums.get(name, 0.0)
            total_weight += factor * group.weight
        return total / total_weight

    def _count_examples(self, name: str, sizes: LeafSizes) -> int:
        """Returns the weight of a batch. A leaf whose size never changes holds no examples."""
        all_sizes = [x for x in self._groups if x is not None]
        if len(set(map(len, all_sizes))) > 1:  # The batches have different leaves.
            return min(sizes, default=1)
        by_leaf = np.array(all_sizes).T
        varying = [index for index, row in enumerate(by_leaf) if len(set(row)) > 1]
        if not varying:
            return 1
        if np.linalg.matrix_rank(by_leaf[varying]) > 1:
            raise ValueError(
                f"evaluate: {name!r} must be averaged over the batches, but their weights are "
                f"unknown, since their leaves have different numbers of examples, such as {sizes}. "
                "Return jdml.with_count(metrics, count) from the loss."
            )
        return sizes[varying[0]]

    def _check_shape(self, name: str, shape: tuple[int, ...]) -> None:
        if self._shapes.setdefault(name, shape) != shape:
            raise ValueError(
                f"evaluate: the metric {name!r} has the shapes {self._shapes[name]} and {shape} in "
                "two batches. Metrics combine the examples; for per-example outputs, use predict."
            )


def _read_terms(terms: Terms) -> list[np.ndarray]:
    """Returns the values in a form that can be combined; that of ``sqrt(n)`` is ``n``."""
    values = list(map(_to_64_bits, terms.values))
    for index, law in enumerate(terms.formula.size_laws):
        if law is not None:
            exponent, offset = law
            values[index] = (values[index] - offset) ** (1 / exponent)
    return values


def _get_weights(terms: Terms, batch_weight: float) -> np.ndarray:
    """Returns the weight of each term that is averaged."""
    is_mean = [kind is RoleKind.MEAN for kind in terms.formula.kinds]
    return np.where(is_mean, terms.formula.weights, float(batch_weight))


def _to_64_bits(value: Any) -> np.ndarray:
    array = np.asarray(value)
    if jnp.issubdtype(array.dtype, jnp.floating):
        return array.astype(np.float64)
    return array.astype(np.int64) if jnp.issubdtype(array.dtype, jnp.integer) else array
