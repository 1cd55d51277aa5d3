"""Finds the batch dim of each array in a step's dataflow graph.

1. ``sample_dims=`` always wins, also for the arrays that are computed from those arguments.
2. Otherwise the examples are in the leading dim that no scan runs over, unless the trace proves
   that this dim is something else: a dim of a weight, a position, or the rows of a table.
3. An array without a batch dim is a weight or a side input.

:mod:`.contractions` and :mod:`.batch_rule` apply this rule to the contractions. This module extends
their answer to all arrays.
"""

from collections.abc import Collection, Mapping, Sequence

from jdml.compiler.analysis.graph import DataflowGraph, DimId, GraphArray
from jdml.custom_step.analysis.batch_rule import BatchRule, Candidate
from jdml.custom_step.analysis.contractions import Contraction, ContractionFinder
from jdml.custom_step.analysis.dim_sources import DimSources
from jdml.tracing.signature import is_key_like


class BatchDetection:
    """The batch dims of a graph.

    Args:
      graph: The graph of a step, without marked weights or batch.
      params: The arrays that are known to be parameters.
      known_dims: Argument → batch dim or None, for the arguments whose dim is not to be inferred.
      optimizer_state: The arguments with this role. Without it, Adam's moments of a 1 × 1
        convolution, with the shape ``[1, 1, in, out]``, would pass for a batch of one example.

    Attributes:
      contractions: The contractions of the batches and of the side inputs.
      weight_groups: The dimension groups of their weights, and of ``params``.
    """

    def __init__(
        self,
        graph: DataflowGraph,
        params: Collection[GraphArray],
        known_dims: Mapping[GraphArray, int | None],
        optimizer_state: Collection[GraphArray] = (),
    ) -> None:
        self._graph = graph
        self._groups = graph.get_dim_groups()
        self._optimizer_state = optimizer_state
        self.sources = DimSources(graph, {*params, *optimizer_state}, known_dims)
        finder = ContractionFinder(graph, self.sources, params)
        self.rule = BatchRule(graph, self.sources, finder.find_all())
        self.contractions = self._list_contractions()
        batch_groups = {batch.group for batch in self.rule.batches}
        weights = [layer.weight for layer in self.contractions if layer.weight is not None]
        self.weight_groups = self._get_groups([*params, *weights]) - batch_groups
        activations = [layer.activation for layer in self.contractions]
        self._non_batch_groups = (self._get_groups(activations) | self.weight_groups) - batch_groups
        self._batch_roots = self._find_batch_roots()
        self._derived_from_unbatched = self._find_derived_from_unbatched()

    def find_traced_dim(self, array: GraphArray) -> int | None:
        """Returns the position of the dim that the dataflow connects to a batch dim."""
        if array in self.sources.known_dims:
            return self.sources.known_dims[array]
        if array in self._derived_from_unbatched:
            return None
        for roots in (self.sources.known_batch_roots, self._batch_roots):
            for position, dim in enumerate(array.dims):
                if self._graph.find_root(dim) in roots:
                    return position
        return None

    def find_dims(self, arrays: Sequence[GraphArray]) -> list[int | None]:
        """Returns the batch dim of each array, also for labels that no contraction depends on.

        If the dataflow gives an array's leading dim no role, that dim is *unexplained*. It counts
        as a batch dim if it has the batch size. If the dataflow shows no batch at all, the
        unexplained dims are the batch, provided that they have the same size.
        """
        dims = {array: self.find_traced_dim(array) for array in arrays}
        unexplained = {}
        for array in arrays:
            if dims[array] is None and (position := self._find_unexplained_dim(array)) is not None:
                unexplained[array] = position
        batch_sizes = {self._graph.sizes[root] for root in self._batch_roots}
        other_sizes = {array.shape[position] for array, position in unexplained.items()}
        if not batch_sizes and len(other_sizes) == 1:
            batch_sizes = other_sizes
        for array, position in unexplained.items():
            if array.shape[position] in batch_sizes:
                dims[array] = position
        return [dims[array] for array in arrays]

    def add_batch_dim(self, dim: DimId) -> None:
        """Makes ``dim`` a batch dim of every array that has it."""
        self._batch_roots.add(self._graph.find_root(dim))

    def has_weight_dim(self, array: GraphArray) -> bool:
        """Checks whether an array shares a dim with a weight."""
        return not self.weight_groups.isdisjoint(self._groups.get_groups(array))

    def is_kernel(self, array: GraphArray) -> bool:
        """Checks whether an array has several dims, which are all dims of weights."""
        groups = self._groups.get_groups(array)
        return len(groups) > 1 and self.weight_groups.issuperset(groups)

    def is_side_input(self, array: GraphArray) -> bool:
        """Checks whether an array without a batch dim passes through the model like data."""
        if self.is_kernel(array) or not array.dims:
            return False
        root = self._graph.find_root(array.dims[0])
        return any(root in data.roots for data in self.rule.batches + self.rule.side_inputs)

    def _list_contractions(self) -> list[Contraction]:
        """Returns the chosen contractions. An operand that holds data never counts as a weight."""
        chosen: list[Candidate] = [*self.rule.batches, *self.rule.side_inputs]
        data_groups = {candidate.group for candidate in chosen if candidate.inputs}
        data_groups.update(batch.group for batch in self.rule.batches)
        by_result: dict[GraphArray, Contraction] = {}
        for candidate in chosen:
            for contraction in candidate.contractions:
                if contraction.weight and data_groups & self._get_groups([contraction.weight]):
                    contraction = contraction._replace(weight=None)  # as in images @ texts.T
                by_result.setdefault(contraction.op.result, contraction)
        return list(by_result.values())

    def _find_batch_roots(self) -> set[DimId]:
        """Returns the roots of the batch dims, and those from which they were computed."""
        graph = self._graph
        sources = self.sources
        dims = [layer.dim for batch in self.rule.batches for layer in batch.contractions]
        roots = sources.trace_back(dims, stop_groups=self.weight_groups)
        argument_roots = {
            graph.find_root(dim) for leaf in graph.scope.arguments for dim in leaf.dims
        }
        # A gather usually reads a table, such as a noise schedule. It draws or shuffles the
        # examples only if they come from no argument in another way.
        has_single_example = any(graph.sizes[root] <= 1 for root in roots)
        if roots.isdisjoint(argument_roots) and not has_single_example:
            roots = sources.trace_back(dims, stop_groups=self.weight_groups, through_gathers=True)
        else:
            # Arguments that index the batch belong to it, like the edges in `nodes[senders]`.
            roots |= sources.find_index_roots(roots) & sources.leading_roots
        if any(graph.sizes[root] > 1 for root in roots & argument_roots):
            # A single row that is appended to the batch is a side input.
            roots = {root for root in roots if graph.sizes[root] > 1}
        return (roots - sources.skipped_roots) | sources.known_batch_roots

    def _find_derived_from_unbatched(self) -> set[GraphArray]:
        """Returns the arrays that get their rows only from arguments whose batch dim is None."""
        graph = self._graph
        sources = self.sources
        unbatched: list[GraphArray] = []
        examples = []
        has_single_example = any(graph.sizes[root] == 1 for root in self._batch_roots)
        for argument in graph.scope.arguments:
            has_batch_root = not self._batch_roots.isdisjoint(map(graph.find_root, argument.dims))
            # Dims of size 1 share no roots, so any argument with one row may be a batch of one.
            may_be_that_example = has_single_example and argument in sources.single_row_arguments
            if not (has_batch_root or may_be_that_example):
                continue
            if argument in sources.unbatched_arguments:
                unbatched.append(argument)
            else:
                examples.append(argument)
        if not unbatched:
            return set()
        if not examples:  # The step may select its batch from a replicated dataset.
            for node in graph.nodes:
                if node.name in ("gather", "dynamic_slice") and node.operands[0] in unbatched:
                    examples += node.results
        from_examples = graph.find_dependents(examples + sources.random_arrays)
        return graph.find_dependents(unbatched) - from_examples

    def _find_unexplained_dim(self, array: GraphArray) -> int | None:
        """Returns the position of the leading dim, unless it is known not to index examples."""
        if array in self.sources.unbatched_arguments or array in self._derived_from_unbatched:
            return None
        if is_key_like(array) or array in self._optimizer_state:
            return None
        position = self.sources.find_leading_dim(array)
        if position is None:
            return None
        dim = array.dims[position]
        if self._graph.find_root(dim) in self.sources.table_roots:
            return None
        if self._groups.group_by_dim[dim] in self._non_batch_groups:
            return None
        origins = self.sources.trace_back([dim])
        for argument in self.sources.unbatched_arguments:
            if self.sources.leading_root_by_argument.get(argument) in origins:
                return None  # such as a slice of that argument
        return position

    def _get_groups(self, arrays: Sequence[GraphArray]) -> set[DimId]:
        return {group for array in arrays for group in self._groups.get_groups(array)}
