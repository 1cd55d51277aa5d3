"""Decides which of the dims that pass through a step's contractions hold its examples.

Dims that never meet in one array are separate batches, such as labelled and unlabelled examples.
Dims that do meet are *rivals*, and ``BatchRule._choose`` picks one. Each of the others is:

- a feature or a position, such as ``t`` in ``x[b, t, d] + positions[t, d] @ w``;
- the second tower of a contrastive loss, if it has a whole number of rows per example;
- or else the dim of a *side input*, such as class prompts, which every example needs in full.
"""

import dataclasses
from collections.abc import Callable, Iterable, Sequence

import jax.numpy as jnp

from jdml.custom_step.analysis.contractions import Contraction, is_in_backward_pass
from jdml.custom_step.analysis.dim_sources import DimSources
from jdml.tracing.graph import DataflowGraph, DimId, GraphArray
from jdml.tracing.primitives import OpKind

_SINGLE_EXAMPLE: DimId = -1
"""The group of all batch dims of size 1, which the graph keeps apart."""


@dataclasses.dataclass(eq=False)
class Candidate:
    """A dimension group that may hold examples.

    Attributes:
      is_trailing: Whether it comes after the leading dim in some argument.
      contractions: The contractions that it passes through.
      roots: The roots of its dims in those contractions, and all their sources.
      inputs: The step's arguments whose leading dim is among ``roots``.
      rivals: The candidates that it meets in some array.
      follows: The rivals that come before it in a layer's input, as the batch before the sequence.
      reduced_within: The rivals that remain after a reduction over it, as after a softmax's sum.
    """

    group: DimId
    size: int
    is_trailing: bool
    contractions: list[Contraction] = dataclasses.field(default_factory=list)
    roots: set[DimId] = dataclasses.field(default_factory=set)
    inputs: list[GraphArray] = dataclasses.field(default_factory=list)
    rivals: set["Candidate"] = dataclasses.field(default_factory=set)
    follows: set["Candidate"] = dataclasses.field(default_factory=set)
    reduced_within: set["Candidate"] = dataclasses.field(default_factory=set)

    @property
    def has_own_layer(self) -> bool:
        """Whether it is the only candidate of some contraction."""
        return any(contraction.is_certain for contraction in self.contractions)

    @property
    def is_first_dim(self) -> bool:
        """Whether it is the first dim of some contraction's operand."""
        return any(contraction.is_first_dim for contraction in self.contractions)

    @property
    def is_data(self) -> bool:
        """Whether a layer, or an input of ids or labels, shows that it is not a weight's dim."""
        has_ids = any(array.dtype in (jnp.int32, jnp.int64) for array in self.inputs)
        return has_ids or self.has_own_layer


class BatchRule:
    """Sorts the candidates of a step into batches and side inputs, and drops the rest.

    Attributes:
      batches, side_inputs: The candidates with these roles.
      ties: Pairs of a batch and a rival, for which the trace cannot prove that dividing the batches
        keeps the objective.
    """

    def __init__(
        self, graph: DataflowGraph, sources: DimSources, contractions: Iterable[Contraction]
    ) -> None:
        self._graph = graph
        self._sources = sources
        self._groups = graph.get_dim_groups()
        self._by_group = self._collect_candidates(contractions)
        self._relate_candidates()
        self.batches: list[Candidate] = []
        self.side_inputs: list[Candidate] = []
        self.ties: list[tuple[Candidate, Candidate]] = []
        undecided = list(self._by_group.values())
        while undecided:
            candidate = self._choose(undecided)
            undecided.remove(candidate)
            self._assign_role(candidate)
        self._demote_unless_alone(self._is_declared_shared)
        self._demote_unless_alone(self._is_single_row)

    def _choose(self, candidates: list[Candidate]) -> Candidate:
        """Returns the candidate that takes precedence. The first test that separates them wins."""
        tests: Sequence[Callable[[Candidate], bool]] = (
            # What the user has said.
            self._is_named,
            lambda candidate: not self._is_declared_shared(candidate),
            # The leading dim of the data, rather than a width or a position.
            lambda candidate: candidate.is_data,
            lambda candidate: candidate.follows.isdisjoint(candidates),
            lambda candidate: not candidate.is_trailing,
            lambda candidate: bool(candidate.inputs),
            lambda candidate: candidate.size > 1,
            # Of two paired arrays, the one that has a loss for each row.
            lambda candidate: candidate.reduced_within.isdisjoint(candidates),
            lambda candidate: candidate.is_first_dim,
        )
        for test in tests:
            candidates = list(filter(test, candidates)) or candidates
        if candidates[0].is_data:
            return candidates[0]  # the rows of `a @ b.T`
        # A single layer is symmetric, but by convention the data comes after the weights.
        return max(candidates, key=self._find_first_position)

    def _assign_role(self, candidate: Candidate) -> None:
        """Decides on a candidate, after all that take precedence over it."""
        is_same_data = any(candidate.roots & batch.roots for batch in self.batches)
        if candidate.is_trailing and not candidate.is_data:
            is_same_data = False  # It was only flattened together with the batch.
        rivals = [batch for batch in self.batches if batch in candidate.rivals]
        if is_same_data or self._is_named(candidate) or not self.batches:
            self.batches.append(candidate)
        elif rivals:
            self._assign_rival(candidate, max(rivals, key=lambda batch: batch.size))
        elif not self._is_output_feature(candidate):
            self.batches.append(candidate)

    def _assign_rival(self, rival: Candidate, batch: Candidate) -> None:
        if not rival.is_data or self._is_output_feature(rival):
            return
        # A target of shape [batch, points] proves that each example needs all points.
        is_per_example = rival.is_trailing and rival.size != batch.size
        if is_per_example or batch in rival.follows or self._is_declared_shared(rival):
            self.side_inputs.append(rival)
            return
        is_multiple = rival.size % batch.size == 0
        if rival.size == batch.size or (rival.has_own_layer and is_multiple):
            self.batches.append(rival)
        else:
            self.side_inputs.append(rival)
        if _is_tie(batch, rival):
            self.ties.append((batch, rival))

    def _demote_unless_alone(self, is_side_input: Callable[[Candidate], bool]) -> None:
        """Turns some batches into side inputs, if the step has examples without them."""
        others = [batch for batch in self.batches if not is_side_input(batch)]
        if any(map(self._has_own_examples, others)):
            self.side_inputs += filter(is_side_input, self.batches)
            self.batches = others

    def _has_own_examples(self, candidate: Candidate) -> bool:
        """Checks whether the rows are passed, drawn, or selected from a dataset."""
        if candidate.inputs or candidate.roots & self._sources.drawn:
            return True
        origins = self._sources.follow(candidate.roots, with_gathers=True)
        if any(self._graph.sizes[root] == 1 for root in origins):
            return False  # such as the tokens of one sequence, sorted by expert
        return not origins.isdisjoint(self._sources.leading)

    def _is_named(self, candidate: Candidate) -> bool:
        return not candidate.roots.isdisjoint(self._sources.named)

    def _is_declared_shared(self, candidate: Candidate) -> bool:
        return bool(candidate.inputs) and self._sources.shared.issuperset(candidate.inputs)

    def _is_single_row(self, candidate: Candidate) -> bool:
        """Checks for an input such as a null prompt, also if it is flattened to its positions."""
        if self._is_named(candidate):
            return False
        sizes = {self._graph.sizes[root] for root in candidate.roots}
        return 1 in sizes and self._sources.single_rows.issuperset(candidate.inputs)

    def _is_output_feature(self, candidate: Candidate) -> bool:
        """Checks for the width of a layer whose input is not a batch."""
        if not candidate.is_data and candidate.rivals.intersection(self.side_inputs):
            return True
        return candidate.is_trailing and not candidate.is_first_dim

    def _find_first_position(self, candidate: Candidate) -> int:
        arguments = self._graph.scope.arguments
        return min(map(arguments.index, candidate.inputs), default=len(arguments))

    def _collect_candidates(self, contractions: Iterable[Contraction]) -> dict[DimId, Candidate]:
        by_group: dict[DimId, Candidate] = {}
        for contraction in contractions:
            group = self._get_group(contraction.dim)
            size = self._graph.sizes[contraction.dim]
            if size == 0:
                continue
            if group not in by_group:
                by_group[group] = Candidate(group, size, group in self._sources.trailing_groups)
            by_group[group].contractions.append(contraction)
        for candidate in by_group.values():
            candidate.roots = self._sources.follow(use.dim for use in candidate.contractions)
            for argument, root in self._sources.leading_roots.items():
                if candidate.group == _SINGLE_EXAMPLE and argument in self._sources.single_rows:
                    candidate.roots.add(root)
                if root in candidate.roots:
                    candidate.inputs.append(argument)
        return by_group

    def _relate_candidates(self) -> None:
        """Fills in ``rivals``, ``follows`` and ``reduced_within``."""
        for array in self._graph.arrays:
            present = self._get_candidates(array)
            for candidate in present:
                candidate.rivals |= present - {candidate}
        for candidate in self._by_group.values():
            for contraction in candidate.contractions:
                self._order_within_layer(candidate, contraction)
        for node in self._graph.nodes:
            if node.kind is not OpKind.REDUCTION:
                continue
            remaining = self._get_candidates(node.results[0])
            for candidate in self._get_candidates(node.operands[0]) - remaining:
                if not is_in_backward_pass(node):
                    candidate.reduced_within |= remaining

    def _order_within_layer(self, candidate: Candidate, contraction: Contraction) -> None:
        """Relates the candidate of a contraction to the others in its result."""
        in_activation = self._get_candidates(contraction.activation)
        in_both = in_activation.intersection(*map(self._get_candidates, contraction.op.arrays))
        for rival in self._get_candidates(contraction.op.result) - {candidate}:
            rival.rivals.add(candidate)  # This is new only for a single example.
            candidate.rivals.add(rival)
            if rival in in_both and rival.is_data and contraction.weight:
                candidate.follows.add(rival)  # The contraction is mapped over the rival.
            elif rival in in_activation and (contraction.is_certain or contraction.is_first_dim):
                rival.follows.add(candidate)

    def _get_candidates(self, array: GraphArray) -> set[Candidate]:
        groups = self._by_group.keys() & self._groups.get_groups(array)
        return {self._by_group[group] for group in groups}

    def _get_group(self, dim: DimId) -> DimId:
        return _SINGLE_EXAMPLE if self._graph.sizes[dim] == 1 else self._groups.group_by_dim[dim]


def _is_tie(batch: Candidate, rival: Candidate) -> bool:
    """Checks whether a rival might belong to the examples, unlike the ids of shared negatives."""
    if 1 in (batch.size, rival.size):
        return False
    if rival.has_own_layer or rival.size == batch.size:
        return True
    is_summed_per_example = batch in rival.reduced_within and rival not in batch.reduced_within
    return not (batch.has_own_layer or is_summed_per_example)
