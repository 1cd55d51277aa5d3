"""Finds the role of each array in a traced step, from dataflow and not from names.

- *Parameters* are differentiated. *Weights* also include those of frozen and target networks.
- The *batch* is found by :mod:`.batch_detection`.
- *State* is any leaf for which the step returns a new value, its *successor*.

Arrays that are combined elementwise, such as a parameter, its moments and its moving average, have
the same *dims key*, and so get the same sharding.
"""

import collections
import dataclasses
import functools
from collections.abc import Callable, Collection, Hashable, Sequence
from typing import Any

import jax
from jax.extend.core import JaxprEqn, Literal

from jdml.custom_step.arguments import FlatStep, StepTrace
from jdml.custom_step.batch_detection import (
    BatchDetection,
    is_in_backward_pass,
    is_in_method,
    is_key_like,
)
from jdml.custom_step.gradient_call import (
    FlatFunction,
    TracedLoss,
    find_gradient_calls,
    replace_gradient_calls,
)
from jdml.sharding.paths import leaves_with_paths
from jdml.tracing.graph import DataflowGraph, DimId, GraphArray, GraphNode
from jdml.tracing.primitives import OpKind
from jdml.tracing.trace import build_graph, mark_arguments
from jdml.tracing.walk import describe_location, get_frames, is_float, is_user_file

DimsKey = tuple[DimId | None, ...]
"""The representative of each dim of an array among the dims joined with it; None for size 1."""


@dataclasses.dataclass(frozen=True, eq=False)
class LossSite:
    """A gradient call, with its operands classified by their positions.

    Attributes:
      loss: The differentiated function.
      line: The call's ``file:line``.
      weights: Position → dims key, for the differentiated operands and then the frozen weights.
      batch: Position → batch dim, for the operands with examples.
      batch_size: The number of examples, even if the loss draws all of them itself.
      weight_bytes, activation_bytes: Rough sizes, which only serve to rank the losses.
      is_in_loop: Whether a call of the step may differentiate the loss several times.
    """

    loss: TracedLoss
    line: str
    weights: dict[int, DimsKey]
    batch: dict[int, int]
    batch_size: int
    weight_bytes: int
    activation_bytes: int
    is_in_loop: bool

    @property
    def shared(self) -> list[int]:
        """The positions of all other operands, such as PRNG keys."""
        positions = range(len(self.loss.jaxpr.in_avals))
        return [i for i in positions if i not in self.weights and i not in self.batch]


class StepAnalysis:
    """The roles of the leaves of a traced step.

    Args:
      step: The step.
      trace: Its trace.
      known_dims: Leaf index → batch dim or None, for the leaves whose dim is not to be inferred.

    Attributes:
      graph: The dataflow graph of the step, with only the forward pass of each gradient call.
      leaves: The graph's array for each leaf.
      params, weights: The indices of the leaves with these roles.
      batch_dims: Leaf index → batch dim, for the leaves of the batch.
      forwarded: Result index → leaf index, for the results that are unchanged leaves.
      reused: The entries of ``forwarded`` for which the caller may get the leaf and not a copy.
      successors: Leaf index → the index of the result with its new value.
      calls: The site of each gradient call in program order; None if there is nothing to plan.
    """

    def __init__(self, step: FlatStep, trace: StepTrace, known_dims: dict[int, int | None]) -> None:
        self.step, self.trace = step, trace
        self.graph = graph = build_graph(replace_gradient_calls(trace.jaxpr, _forward_only))
        self.leaves = list(graph.scope.arguments)
        jaxpr = trace.jaxpr.jaxpr
        index_of = {x: i for i, x in enumerate(jaxpr.invars)}
        self.forwarded = {
            j: index_of[x]
            for j, x in enumerate(jaxpr.outvars)
            if not isinstance(x, Literal) and x in index_of
        }
        self.reused = self._find_reused_leaves()
        self._equations = find_gradient_calls(trace.jaxpr)
        differentiated = self._find_trained_arrays()
        self.params = self._find_params(differentiated)
        nnx_params = {i for i, info in enumerate(step.infos) if info.is_nnx_param}
        known_weights = [*differentiated, *(self.leaves[i] for i in self.params | nnx_params)]
        self._detection = BatchDetection(graph, known_weights)
        weights = self._find_weights() | self.params | nnx_params
        dims = self._find_leaf_dims(weights) | known_dims
        self.batch_dims = {i: dim for i, dim in dims.items() if dim is not None}
        # The roots of the batch dims, which tell a loss about dims that only the user has named.
        self._batch_roots = {
            graph.find_root(self.leaves[i].dims[dim]) for i, dim in self.batch_dims.items()
        }
        self.weights = weights - self.batch_dims.keys()
        self.successors = self._match_results()
        self.calls = list(map(functools.cache(self._make_site), self._equations))

    @property
    def sites(self) -> list[LossSite]:
        """The distinct losses to plan, starting with the one that reads the most weights."""
        distinct = dict.fromkeys(x for x in self.calls if x is not None)
        return sorted(distinct, key=lambda x: (-x.weight_bytes, -x.activation_bytes))

    @functools.cached_property
    def outer_contractions(self) -> list[GraphNode]:
        """The matmuls, convolutions and attention kernels outside of gradient calls and methods."""
        kinds = OpKind.MATMUL, OpKind.CONVOLUTION, OpKind.KERNEL
        nodes = (x for x in self.graph.nodes if x.kind in kinds and not is_in_method(x))
        return [x for x in nodes if not any(_is_inside(x, call) for call in self._equations)]

    @functools.cached_property
    def plain_gradient_lines(self) -> list[str]:
        """The source lines at which JAX has differentiated contractions directly."""
        backward = filter(is_in_backward_pass, self.outer_contractions)
        return list(dict.fromkeys(map(_locate_differentiation, backward)))

    @property
    def unplanned_lines(self) -> list[str]:
        """The source lines of the gradient calls that have matmuls, but no site."""
        calls = [x for x, site in zip(self._equations, self.calls, strict=True) if site is None]
        nodes = [x for x in self.graph.nodes if x.kind in (OpKind.MATMUL, OpKind.CONVOLUTION)]
        return [describe_location(x) for x in calls if any(_is_inside(node, x) for node in nodes)]

    @property
    def is_training(self) -> bool:
        """Whether the step computes a gradient, unlike an evaluation or a sampler."""
        return bool(self.calls or self.plain_gradient_lines)

    def is_small(self, index: int) -> bool:
        """Checks whether a leaf is a scalar or a single PRNG key."""
        return self.leaves[index].size <= 2

    def find_crossed_batches(self) -> list[int]:
        """Returns leaves whose inferred batch dims meet in one array, as in pairwise distances."""
        get_groups = self.graph.get_dim_groups().get_groups
        inferred = (x for x in self.batch_dims.items() if x[0] not in self.step.given_dims)
        leaves = {get_groups(self.leaves[i])[dim]: i for i, dim in inferred}
        met = ({leaves[x] for x in get_groups(array) if x in leaves} for array in self.graph.arrays)
        return next((sorted(x) for x in met if len(x) > 1), [])

    def get_dims_key(self, array: GraphArray) -> DimsKey:
        """Returns a key that is equal for arrays whose dims are joined."""
        pairs = zip(array.dims, array.shape, strict=True)
        return tuple(self.graph.find_root(dim) if size > 1 else None for dim, size in pairs)

    def find_batch_dims(self, arrays: Sequence[GraphArray]) -> list[int | None]:
        """Returns the batch dim of intermediate arrays, or None for those without one."""

        def find_joined_dim(array: GraphArray, default: int | None) -> int | None:
            roots = enumerate(map(self.graph.find_root, array.dims))
            return next((i for i, root in roots if root in self._batch_roots), default)

        return list(map(find_joined_dim, arrays, self._detection.find_dims(arrays)))

    def build_marked_graph(self, weights: Sequence[int]) -> DataflowGraph:
        """Returns a new graph for sharding inference, with the batch and these weights marked."""
        graph = build_graph(self.graph.jaxpr)
        graph.has_gradients = bool(self.plain_gradient_lines)
        leaves = graph.scope.arguments
        batch = {leaves[i]: leaves[i].dims[dim] for i, dim in self.batch_dims.items()}
        mark_arguments(graph, [leaves[i] for i in weights], batch)
        return graph

    def _find_reused_leaves(self) -> dict[int, int]:
        """Selects unchanged NNX variables, and each donated leaf once.

        Any other result is a copy, which must survive when a later step donates the original.
        """
        reused = {i: j for j, i in self.forwarded.items() if i == j < self.step.num_variables}
        for j, i in self.forwarded.items():
            if self.step.infos[i].is_donated:
                reused.setdefault(i, j)
        return {j: i for i, j in reused.items()}

    def _get_operands(self, call: JaxprEqn) -> dict[int, GraphArray]:
        """Returns position → array for the operands that the graph has; it omits constants."""
        arrays = self.graph.array_by_var
        variables = {i: x for i, x in enumerate(call.invars) if not isinstance(x, Literal)}
        return {i: arrays[x] for i, x in variables.items() if x in arrays}

    def _find_trained_arrays(self) -> list[GraphArray]:
        """Returns the differentiated arrays, except for inputs such as adversarial examples."""
        by_call = [
            [x for i, x in self._get_operands(call).items() if i < call.params["loss"].num_params]
            for call in self._equations
        ]
        returned = {self.get_dims_key(x) for x in self.graph.results if x.size > 1}
        arrays = [x for operands in by_call for x in operands]
        return [x for x in arrays if self.get_dims_key(x) in returned] or arrays

    def _find_params(self, differentiated: Collection[GraphArray]) -> set[int]:
        """Returns the leaves that are differentiated, or are cast or reshaped to such an array."""
        sources = collections.defaultdict(list)
        for node in self.graph.nodes:
            if len(node.operands) == 1 and node.name != "carry":
                for result in node.results:
                    sources[result].append(node.operands[0])
        reached, stack = set(differentiated), list(differentiated)
        while stack:
            new = set(sources[stack.pop()]) - reached
            reached |= new
            stack += new
        return {i for i, x in enumerate(self.leaves) if x in reached and is_float(x)}

    def _find_leaf_dims(self, weights: set[int]) -> dict[int, int | None]:
        """Returns the batch dim of each leaf. Beside weights, a matching size does not suffice."""
        dims = dict(enumerate(map(self._detection.find_dim, self.leaves)))
        infos = self.step.infos
        with_batch = {infos[i].argument for i, dim in dims.items() if dim is not None}
        models = {
            infos[i].argument for i in weights if self._is_kernel(self.leaves[i])
        } - with_batch
        others = [i for i in dims if infos[i].argument not in models]
        by_size = self._detection.find_dims([self.leaves[i] for i in others])
        return dims | dict(zip(others, by_size, strict=True))

    def _is_kernel(self, array: GraphArray) -> bool:
        groups = self.graph.get_dim_groups().get_groups(array)
        return len(groups) > 1 and self._detection.weight_groups.issuperset(groups)

    def _find_weights(self) -> set[int]:
        """Returns the leaves that the forward passes use as weights, biases or embeddings."""
        graph, contractions = self.graph, self._detection.contractions
        operands = [x for contraction in contractions for x in contraction.weights]
        kernels = graph.find_dependencies(x for x in operands if self._has_weight_dim(x))
        tables = (x.operands.get(0) for x in graph.matmuls if x.kind == "lookup")
        kernels |= {x for x in tables if x is not None and is_float(x)}
        used = graph.find_dependencies(x.activation for x in contractions)
        return {
            i
            for i, x in enumerate(self.leaves)
            if (x in kernels and len(x.shape) > 1) or (x in used and self._has_weight_dim(x))
        }

    def _has_weight_dim(self, array: GraphArray) -> bool:
        groups = self.graph.get_dim_groups().get_groups(array)
        return not self._detection.weight_groups.isdisjoint(groups)

    def _match_results(self) -> dict[int, int]:
        """Pairs leaves with results of the same type, by joined dims and then by their paths."""
        results, count = self.graph.results, self.step.num_variables
        leaf_paths = [info.path.partition("/")[2] for info in self.step.infos]
        # A result's path starts with its positions in `(variables, outputs)` and in the outputs.
        result_paths = [
            "/".join(x.split("/")[2:]) for x, _ in leaves_with_paths(self.trace.results)
        ]
        successors = {i: i for i in range(count) if self.leaves[i].shape == results[i].shape}
        criteria: list[Callable[[GraphArray, str], Hashable]] = [
            lambda x, path: (self.get_dims_key(x), path),
            lambda x, path: self.get_dims_key(x),
            lambda x, path: path or object(),  # Bare arrays do not match by their shapes alone.
        ]
        for criterion in criteria:
            unmatched = collections.defaultdict(list)
            for j in sorted(set(range(count, len(results))) - set(successors.values())):
                x = results[j]
                unmatched[x.shape, x.dtype, criterion(x, result_paths[j])].append(j)
            for i in sorted(set(range(count, len(self.leaves))) - successors.keys()):
                x = self.leaves[i]
                if matches := unmatched[x.shape, x.dtype, criterion(x, leaf_paths[i])]:
                    # Bare scalars look alike, but a step returns its state in order, so a loss
                    # before that state is not the new value of a scalar in it.
                    later = (j for j in matches if j > successors.get(i - 1, -1))
                    successors[i] = next(later, matches[0])
                    matches.remove(successors[i])
        return successors

    def _make_site(self, call: JaxprEqn) -> LossSite | None:
        """Classifies the operands of a gradient call.

        Returns None for a loss without examples, and for a gradient with respect to examples.
        """
        loss, operands = call.params["loss"], self._get_operands(call)
        contractions = [x for x in self._detection.contractions if _is_inside(x.node, call)]
        dims = dict(zip(operands, self.find_batch_dims(list(operands.values())), strict=True))
        params = range(loss.num_params)
        if any(
            i not in operands or (dims[i] is not None and operands[i].shape[dims[i] or 0] > 1)
            for i in params
        ):
            return None
        batch = {i: dim for i, dim in dims.items() if dim is not None and i not in params}
        sizes = [operands[i].shape[dim] for i, dim in batch.items()]
        sizes = sizes or [self.graph.sizes[x.dim] for x in contractions]
        if not sizes or not all(sizes):
            return None
        weights = {
            i: self.get_dims_key(x)
            for i, x in operands.items()
            if i in params or (i not in batch and self._is_frozen_weight(x))
        }
        weight_bytes = sum(operands[i].num_bytes for i in weights)
        results = (x for node in self.graph.nodes if _is_inside(node, call) for x in node.results)
        sized = [x.num_bytes for x in results if self._detection.find_dim(x) is not None]
        repeats = max((x.op.repeats for x in contractions), default=1)
        footprint = weight_bytes, sum(sized) * repeats
        is_in_loop = call not in self.trace.jaxpr.eqns
        line = describe_location(call)
        return LossSite(loss, line, weights, batch, min(sizes), *footprint, is_in_loop)

    def _is_frozen_weight(self, array: GraphArray) -> bool:
        is_weight = self._has_weight_dim(array) or array in self._weight_arrays
        return is_weight and not is_key_like(array)

    @functools.cached_property
    def _weight_arrays(self) -> set[GraphArray]:
        return {self.leaves[i] for i in self.weights}


def _locate_differentiation(node: GraphNode) -> str:
    """Returns the line of the ``jax.grad`` or ``jax.vjp`` around an operation, or else its own."""
    for equation in node.equations:
        caller = ""
        for frame in reversed(get_frames(equation)):  # from the outermost
            if is_user_file(frame.file_name):
                caller = f"{frame.file_name}:{frame.line_num}"
            elif caller and frame.function_name in ("vjp", "_vjp"):
                return caller
    return node.line


def _is_inside(node: GraphNode, call: JaxprEqn) -> bool:
    """Checks whether a node is in the replacement of a gradient call, which has its results."""
    return any(x.outvars[:1] == call.outvars[:1] for x in node.equations[:-1])


def _forward_only(loss: TracedLoss) -> FlatFunction:
    """Returns a stand-in for a gradient call, in which each gradient has its parameter's dims."""

    def function(*operands: Any) -> list[jax.Array]:
        outputs = loss.evaluate(*operands)
        return [*(x * outputs[0].astype(x.dtype) for x in operands[: loss.num_params]), *outputs]

    return function
