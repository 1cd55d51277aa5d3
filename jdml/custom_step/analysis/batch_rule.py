"""Decides which dims of a step's matmuls and convolutions hold the examples.

Each such dim is a *candidate*. Candidates that never meet in one array are separate batches, such
as labelled and unlabelled examples. Those that do meet are *rivals*, as in ``logits[image, text]``.
``BatchRule._choose_likeliest`` picks one rival as the batch. Each of the others is:

- a feature or a position, such as ``t`` in ``x[b, t, d] + positions[t, d] @ w``;
- a second batch, such as CLIP's captions, if it has a whole number of rows per example;
- or else the dim of a side input, such as class prompts, which every example needs in full.
"""

import dataclasses
from collections.abc import Callable, Iterable, Sequence

import jax.numpy as jnp

from jdml.compiler.analysis.graph import DataflowGraph, DimId, GraphArray
from jdml.custom_step.analysis.contractions import Contraction, is_in_backward_pass
from jdml.custom_step.analysis.dim_sources import DimSources
from jdml.tracing.primitives import OpKind

_SINGLE_EXAMPLE_GROUP: DimId = -1
"""The group of all batch dims of size 1, which the graph keeps apart."""


@dataclasses.dataclass(eq=False)
class Candidate:
    """A dimension group that may hold examples.

    Attributes:
      is_trailing: Whether it comes after an argument's leading dim, like d in ``x[batch, d]``.
      contractions: The contractions that it passes through.
      roots: The roots of its dims in those contractions, and those they were resized from.
      inputs: The step's arguments whose leading dim is among ``roots``.
      rivals: The candidates that it meets in some array.
      outer_rivals: The rivals that enclose it in a layer's input: b for t in ``x[b, t, d] @ w``.
      surviving_rivals: The rivals that survive a reduction over it: b for c in ``y[b, c].sum(1)``.
    """

    group: DimId
    size: int
    is_trailing: bool
    contractions: list[Contraction] = dataclasses.field(default_factory=list)
    roots: set[DimId] = dataclasses.field(default_factory=set)
    inputs: list[GraphArray] = dataclasses.field(default_factory=list)
    rivals: set[Candidate] = dataclasses.field(default_factory=set)
    outer_rivals: set[Candidate] = dataclasses.field(default_factory=set)
    surviving_rivals: set[Candidate] = dataclasses.field(default_factory=set)

    @property
    def is_layer_input(self) -> bool:
        """Whether it certainly belongs to x, and not to w, in some layer ``x @ w``."""
        return any(contraction.is_certain for contraction in self.contractions)

    @property
    def is_first_dim(self) -> bool:
        """Whether it is the first dim of some contraction's operand."""
        return any(contraction.is_first_dim for contraction in self.contractions)

    @property
    def is_data(self) -> bool:
        """Whether a layer, or an input of ids or labels, shows that it is not a weight's dim."""
        has_ids = any(array.dtype in (jnp.int32, jnp.int64) for array in self.inputs)
        return has_ids or self.is_layer_input


class BatchRule:
    """Sorts the candidates of a step into batches and side inputs, and drops the rest.

    Attributes:
      batches, side_inputs: The candidates with these roles.
      ambiguous_pairs: Each ``(batch, rival)`` in which the rival's role is a guess. For example,
        8 texts beside 8 images could be captions or class prompts.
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
        self.ambiguous_pairs: list[tuple[Candidate, Candidate]] = []
        undecided = list(self._by_group.values())
        while undecided:
            candidate = self._choose_likeliest(undecided)
            undecided.remove(candidate)
            self._assign_role(candidate)
        self._demote_to_side_inputs(self._is_declared_unbatched)
        self._demote_to_side_inputs(self._is_single_row)

    def _choose_likeliest(self, candidates: list[Candidate]) -> Candidate:
        """Returns the candidate that takes precedence. The first test that separates them wins."""
        tests: Sequence[Callable[[Candidate], bool]] = (
            # What `sample_dims` declares.
            self._is_declared_batch,
            lambda candidate: not self._is_declared_unbatched(candidate),
            # The leading dim of the data, rather than a width or a position.
            lambda candidate: candidate.is_data,
            lambda candidate: candidate.outer_rivals.isdisjoint(candidates),
            lambda candidate: not candidate.is_trailing,
            lambda candidate: bool(candidate.inputs),
            lambda candidate: candidate.size > 1,
            # In logits[image, text], the dim that the softmax does not sum over.
            lambda candidate: candidate.surviving_rivals.isdisjoint(candidates),
            lambda candidate: candidate.is_first_dim,
        )
        for test in tests:
            if passing := list(filter(test, candidates)):
                candidates = passing
        if candidates[0].is_data:
            return candidates[0]  # the first in program order, such as the rows of `a @ b.T`
        # A lone `x @ w` does not show which operand is the data. Assume the order `step(w, x)`.
        return max(candidates, key=self._find_argument_position)

    def _assign_role(self, candidate: Candidate) -> None:
        """Decides on a candidate, after all that take precedence over it."""
        # A slice of a batch, such as x[:4], has its own group, but shares a root with the batch.
        is_same_data = any(candidate.roots & batch.roots for batch in self.batches)
        if candidate.is_trailing and not candidate.is_data:
            is_same_data = False  # It was only flattened together with the batch.
        rivals = [batch for batch in self.batches if batch in candidate.rivals]
        if is_same_data or self._is_declared_batch(candidate) or not self.batches:
            self.batches.append(candidate)
        elif rivals:
            self._assign_rival(candidate, max(rivals, key=lambda batch: batch.size))
        elif not self._is_output_feature(candidate):
            self.batches.append(candidate)

    def _assign_rival(self, rival: Candidate, batch: Candidate) -> None:
        """Makes a rival of ``batch`` a side input or a second batch, or drops it as a feature."""
        if not rival.is_data or self._is_output_feature(rival):
            return
        # A target of shape [batch, points] proves that each example needs all points.
        is_needed_in_full = rival.is_trailing and rival.size != batch.size
        is_position = batch in rival.outer_rivals
        if is_needed_in_full or is_position or self._is_declared_unbatched(rival):
            self.side_inputs.append(rival)
            return
        is_multiple = rival.size % batch.size == 0  # such as 3 passages per query
        if rival.size == batch.size or (rival.is_layer_input and is_multiple):
            self.batches.append(rival)
        else:
            self.side_inputs.append(rival)
        if _is_ambiguous(batch, rival):
            self.ambiguous_pairs.append((batch, rival))

    def _demote_to_side_inputs(self, is_side_input: Callable[[Candidate], bool]) -> None:
        """Turns some batches into side inputs, if the step has examples without them."""
        others = [batch for batch in self.batches if not is_side_input(batch)]
        if any(map(self._has_own_examples, others)):
            self.side_inputs += filter(is_side_input, self.batches)
            self.batches = others

    def _has_own_examples(self, candidate: Candidate) -> bool:
        """Checks whether the rows are arguments, random samples, or selected from a dataset."""
        if candidate.inputs or candidate.roots & self._sources.random_roots:
            return True
        origins = self._sources.trace_back(candidate.roots, through_gathers=True)
        if any(self._graph.sizes[root] == 1 for root in origins):
            return False  # such as the tokens of one sequence, sorted by expert
        return not origins.isdisjoint(self._sources.leading_roots)

    def _is_declared_batch(self, candidate: Candidate) -> bool:
        return not candidate.roots.isdisjoint(self._sources.known_batch_roots)

    def _is_declared_unbatched(self, candidate: Candidate) -> bool:
        unbatched = self._sources.unbatched_arguments
        return bool(candidate.inputs) and unbatched.issuperset(candidate.inputs)

    def _is_single_row(self, candidate: Candidate) -> bool:
        """Checks for an input such as one prompt ``[1, t, d]``, even if reshaped to ``[t, d]``."""
        if self._is_declared_batch(candidate):
            return False
        sizes = {self._graph.sizes[root] for root in candidate.roots}
        return 1 in sizes and self._sources.single_row_arguments.issuperset(candidate.inputs)

    def _is_output_feature(self, candidate: Candidate) -> bool:
        """Checks for a layer's output width, such as f in ``prompts[c, d] @ w[d, f]``."""
        if not candidate.is_data and candidate.rivals.intersection(self.side_inputs):
            return True
        return candidate.is_trailing and not candidate.is_first_dim

    def _find_argument_position(self, candidate: Candidate) -> int:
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
            candidate.roots = self._sources.trace_back(use.dim for use in candidate.contractions)
            for argument, root in self._sources.leading_root_by_argument.items():
                is_single_row = argument in self._sources.single_row_arguments
                if is_single_row and candidate.group == _SINGLE_EXAMPLE_GROUP:
                    candidate.roots.add(root)
                if root in candidate.roots:
                    candidate.inputs.append(argument)
        return by_group

    def _relate_candidates(self) -> None:
        """Fills in ``rivals``, ``outer_rivals`` and ``surviving_rivals``."""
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
                    candidate.surviving_rivals |= remaining

    def _order_within_layer(self, candidate: Candidate, contraction: Contraction) -> None:
        """Relates the candidate of a contraction to the others in its result."""
        in_activation = self._get_candidates(contraction.activation)
        per_array = map(self._get_candidates, contraction.op.arrays)
        in_all_arrays = in_activation.intersection(*per_array)
        leads_activation = contraction.is_certain or contraction.is_first_dim
        for rival in self._get_candidates(contraction.op.result) - {candidate}:
            # `_get_candidates` never finds a dim of size 1, so a single example gets rivals here.
            rival.rivals.add(candidate)
            candidate.rivals.add(rival)
            if rival in in_all_arrays and rival.is_data and contraction.weight:
                candidate.outer_rivals.add(rival)  # The rival is b in "btd,bdf->btf".
            elif rival in in_activation and leads_activation:
                rival.outer_rivals.add(candidate)  # The rival is t in "btd,df->btf".

    def _get_candidates(self, array: GraphArray) -> set[Candidate]:
        groups = self._by_group.keys() & self._groups.get_groups(array)
        return {self._by_group[group] for group in groups}

    def _get_group(self, dim: DimId) -> DimId:
        if self._graph.sizes[dim] == 1:
            return _SINGLE_EXAMPLE_GROUP
        return self._groups.group_by_dim[dim]


def _is_ambiguous(batch: Candidate, rival: Candidate) -> bool:
    """Checks whether a rival could be either examples or a side input."""
    if 1 in (batch.size, rival.size):
        return False
    if rival.is_layer_input or rival.size == batch.size:
        return True
    # The rival is an array of ids here. Those of shared negatives are clearly a side input.
    is_summed_per_example = batch in rival.surviving_rivals and rival not in batch.surviving_rivals
    return not (batch.is_layer_input or is_summed_per_example)
