"""Combines the metrics of an evaluation's batches on the host.

A metric that has a formula (see ``jdml.compiler.analysis.totals``) gets its value for all examples
together. One that has no such value is the weighted mean of its values in the batches.
"""

import dataclasses
from collections.abc import Collection, Hashable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jdml.compiler.analysis.totals.cutting import BatchResults, FedTotals, ResizableLoss, Terms
from jdml.compiler.analysis.totals.roles import CONSTANT_KINDS, RoleKind
from jdml.compiler.costs.chips.device_memory import host_memory, read_step_memory
from jdml.runtime.wording import format_bytes
from jdml.sharding.paths import leaves_with_paths
from jdml.tracing.walk import get_dtype, get_shape, get_size

LeafSizes = tuple[int, ...]
"""The number of examples in each leaf of a batch that has a batch dim."""

MAX_COLLECTED_BYTES = 2_000_000_000
"""The limit for the examples' values of one metric. It is fixed, so that all processes agree."""


class TermTotals:
    """The terms of one metric, combined while all batches have the same formula and constants."""

    def __init__(self, name: str, terms: Terms, weight: float) -> None:
        self._name, self.formula = name, terms.formula
        self._values = _read_terms(terms)
        self._weights = _get_weights(terms, weight)
        self._num_bytes = sum(x.nbytes for x in jax.tree.leaves(self._values))
        self._is_valid = True

    def add(self, terms: Terms | None, weight: float) -> None:
        """Adds the terms of another batch; None if the metric has no formula for its shape."""
        self._is_valid &= terms is not None and terms.formula.matches(self.formula)
        if terms is None or not self._is_valid:
            return
        weights = _get_weights(terms, weight)
        self._weights += weights
        for index, new in enumerate(_read_terms(terms)):
            old, kind = self._values[index], self.formula.kinds[index]
            if kind is RoleKind.EXAMPLES:
                old += new
                self._num_bytes += new[0].nbytes
                self._check_size(self._num_bytes, MAX_COLLECTED_BYTES)
            elif old.shape != new.shape:
                self._is_valid = False
            elif kind is RoleKind.SUM:
                self._values[index] = old + new
            elif kind is RoleKind.MAX:
                self._values[index] = np.maximum(old, new)
            elif kind is RoleKind.MIN:
                self._values[index] = np.minimum(old, new)
            elif kind in CONSTANT_KINDS:
                self._is_valid &= np.array_equal(old, new, equal_nan=True)
            elif weights[index]:  # A mean of no examples may be NaN.
                share = weights[index] / self._weights[index]
                self._values[index] = new if share == 1 else old + share * (new - old)

    def repeat(self, copies: int) -> None:
        """Counts every batch so far ``copies`` times."""
        self._weights *= copies
        for index, kind in enumerate(self.formula.kinds):
            if kind in (RoleKind.SUM, RoleKind.EXAMPLES):  # The examples' values are in a list.
                self._values[index] = self._values[index] * copies

    def compute(self, losses: Collection[ResizableLoss], sizes: LeafSizes) -> Any:
        """Returns the metric for all examples, or None if no single batch can stand for them.

        ``losses`` has an entry for each shape of an example, and ``sizes`` counts all examples.
        """
        if not self._is_valid:
            return None
        if self.formula.sources is None:
            return self.formula.apply(self._values)
        cuts = [cut for loss in losses if (cut := loss.cut_for(sizes)) and self._name in cut.terms]
        formulas = [cut.terms[self._name].formula for cut in cuts]
        if len(cuts) < len(losses) or len({x.outline for x in formulas}) > 1:
            return None
        formula, values = formulas[0], list(self._values)
        if not formula.matches(self.formula):
            return None
        for index, term in enumerate(formula.inputs):
            if sum(x.size for x in jax.tree.leaves(values[index])) != get_size(term):
                return None
            if formula.kinds[index] is RoleKind.EXAMPLES:
                num_runs = cuts[0].count_runs(term)
                values[index] = np.hstack([x.reshape(num_runs, -1) for x in values[index]])
            values[index] = values[index].reshape(get_shape(term))
        if (memory := formula.compiled.memory_analysis()) is not None:
            limit = read_step_memory(jax.local_devices()[0]) or host_memory()
            self._check_size(memory.argument_size_in_bytes + memory.temp_size_in_bytes, limit / 2)
        return formula.apply(values)

    def _check_size(self, num_bytes: int, limit: float) -> None:
        if num_bytes > limit:
            raise ValueError(
                f"evaluate: {self._name!r} combines all examples at once, which takes over "
                f"{format_bytes(limit)}. Evaluate fewer examples, keep fewer values of each, or "
                "avoid an array of all pairs: for a contrastive loss per batch, return "
                "jax.vmap(loss)(z.reshape(-1, batch_size, dim)).mean()."
            )


@dataclasses.dataclass
class _BatchGroup:
    """The summed weights and the weighted sums of the metrics of some batches."""

    weight: float = 0
    sums: dict[str, np.ndarray] = dataclasses.field(default_factory=dict)


class MetricTotals:
    """The metrics of an evaluation's batches."""

    def __init__(self) -> None:
        self._terms: dict[str, TermTotals] = {}
        self._shapes: dict[str, tuple[int, ...]] = {}
        self._losses: dict[Hashable, ResizableLoss] = {}
        self._sizes: list[LeafSizes] = []
        # Batches with a count are in the group None. The weights of the others follow from their
        # sizes, once it is known which leaves hold the examples.
        self._groups: dict[LeafSizes | None, _BatchGroup] = {}

    def add(self, results: BatchResults) -> None:
        """Adds a batch's results."""
        metrics, terms, count, loss = results
        self._losses.setdefault(loss.example_shapes, loss)
        self._sizes.append(loss.sizes)
        weight = 1.0 if count is None else float(count)
        group = self._groups.setdefault(loss.sizes if count is None else None, _BatchGroup())
        group.weight += weight
        for name, value in leaves_with_paths(metrics):
            self._check_shape(name, np.shape(value))
            # A batch with a count of 0 may have a NaN mean, which must not enter the sum.
            weighted = weight * np.asarray(value, np.float64) if weight else np.zeros(value.shape)
            group.sums[name] = group.sums.get(name, 0.0) + weighted

        num_examples = min(loss.sizes, default=1) if count is None else weight
        if self.num_batches == 1:
            self._terms = {name: TermTotals(name, x, num_examples) for name, x in terms.items()}
        else:
            for name, totals in self._terms.items():
                totals.add(terms.get(name), num_examples)

    def repeat(self, copies: int) -> None:
        """Counts every batch so far ``copies`` times."""
        self._sizes *= copies
        for totals in self._terms.values():
            totals.repeat(copies)
        for group in self._groups.values():
            group.weight *= copies
            group.sums = {name: total * copies for name, total in group.sums.items()}

    @property
    def num_batches(self) -> int:
        """The number of batches so far."""
        return len(self._sizes)

    @property
    def has_counted_nothing(self) -> bool:
        """Whether the loss has returned a count of 0 for every batch."""
        return not any(group.weight for group in self._groups.values())

    @property
    def sizes(self) -> LeafSizes:
        """The number of examples so far."""
        return tuple(map(sum, zip(*self._sizes, strict=False)))

    @property
    def feedback(self) -> list[str]:
        """The names of the totals that a second pass must apply to the examples."""
        return [name for totals in self._terms.values() for name in totals.formula.feedback]

    def compute_fed_totals(self) -> FedTotals:
        """Returns the values of those totals in ``feedback`` that the batches can combine."""
        fed_totals = {}
        for name in self.feedback:
            totals = self._terms[name]
            if (value := totals.compute(self._losses.values(), self.sizes)) is not None:
                fed_totals[name] = np.asarray(value, get_dtype(totals.formula.output))
        return fed_totals

    def take_second_pass(self, second: MetricTotals) -> None:
        """Replaces the terms of the metrics with feedback by those of the second pass."""
        complete = {name: x for name, x in self._terms.items() if not x.formula.feedback}
        self._terms = complete | second._terms

    def compute(self) -> tuple[dict[str, Any], list[str]]:
        """Returns the metrics as Python numbers or lists, and the names of the averaged ones."""
        results, averaged = {}, []
        losses, sizes = self._losses.values(), self.sizes
        for name, shape in self._shapes.items():
            terms = self._terms.get(name)
            if self.has_counted_nothing:
                value = np.full(shape, np.nan)
            elif self.num_batches == 1:
                value = self._average(name)
            elif terms is None or (value := terms.compute(losses, sizes)) is None:
                value = self._average(name)
                averaged.append(name)
            results[name] = np.asarray(value, np.float64).tolist()
        return results, averaged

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


def _read_terms(terms: Terms) -> list[Any]:
    """Returns the values in a form that can be combined. A loader may reuse their buffers."""
    pairs = zip(terms.values, terms.formula.kinds, strict=True)
    return [[np.array(x)] if kind is RoleKind.EXAMPLES else _to_64_bits(x) for x, kind in pairs]


def _get_weights(terms: Terms, batch_weight: float) -> np.ndarray:
    """Returns the weight of each term that is averaged."""
    is_mean = [kind is RoleKind.MEAN for kind in terms.formula.kinds]
    return np.where(is_mean, terms.formula.weights, float(batch_weight))


def _to_64_bits(value: Any) -> np.ndarray:
    array = np.asarray(value)
    if jnp.issubdtype(array.dtype, jnp.floating):
        return array.astype(np.float64)
    return array.astype(np.int64) if jnp.issubdtype(array.dtype, jnp.integer) else array
