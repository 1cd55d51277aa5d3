"""Finds the role of each array in a traced step, from dataflow and not from names.

``jdml.jit`` gets a plain function, and needs these roles to choose shardings and micro-batches.
This module combines the analyses that find the weights, the state, the batch, the side inputs and
the site of each gradient call. It also gives each leaf its dims key.
"""

import functools
import math
from collections.abc import Collection, Sequence
from typing import Any

import jax
from jax.extend.core import JaxprEqn

from jdml.compiler.analysis.graph import DataflowGraph, GraphArray, GraphNode
from jdml.compiler.analysis.trace import build_graph, mark_arguments
from jdml.custom_step.analysis.batch_detection import BatchDetection
from jdml.custom_step.analysis.contractions import is_in_backward_pass, is_in_method
from jdml.custom_step.analysis.dim_sources import DimsKey, get_dims_key
from jdml.custom_step.analysis.sites import LossSite, SiteBuilder, get_operands, is_inside
from jdml.custom_step.analysis.successors import (
    find_forwarded_leaves,
    find_successors,
    select_reused_leaves,
)
from jdml.custom_step.analysis.weights import (
    find_optimizer_state,
    find_param_leaves,
    find_trained_arrays,
    find_weight_leaves,
)
from jdml.custom_step.arguments import FlatUserStep, StepTrace
from jdml.custom_step.gradient_call import (
    FlatFunction,
    TracedLoss,
    find_gradient_calls,
    locate_gradient_call,
    replace_gradient_calls,
)
from jdml.custom_step.obstacles import read_obstacle
from jdml.tracing.primitives import OpKind, get_op_kind
from jdml.tracing.walk import get_frames, get_scan_counts, get_shape, is_user_file, walk_equations

_CONTRACTION_KINDS = (OpKind.MATMUL, OpKind.CONVOLUTION, OpKind.KERNEL)


class StepAnalysis:
    """The roles of the leaves of a traced step.

    Args:
      step: The step.
      trace: Its trace.
      known_dims: Leaf index → batch dim or None, for the leaves whose dim is not to be inferred.
      num_parts: The number of parts into which devices and micro-batches may divide a batch.

    Attributes:
      graph: The dataflow graph of the step, with only the forward pass of each gradient call.
      leaves: The graph's array for each leaf.
      detection: The batch dims of the graph, and its layers.
      params, weights, side_inputs: The indices of the leaves with these roles.
      batch_dims: Leaf index → batch dim, for the leaves of the batch.
      forwarded: Result index → leaf index, for the results that are unchanged leaves.
      reused: The entries of ``forwarded`` for which the caller may get the leaf and not a copy.
      successors: Leaf index → the index of the result with its new value.
      calls: The site of each gradient call in program order; None if there is nothing to plan.
      site_builder: Builds the site of any gradient call whose operands are in the trace.
    """

    def __init__(
        self,
        step: FlatUserStep,
        trace: StepTrace,
        known_dims: dict[int, int | None],
        num_parts: int = 1,
    ) -> None:
        self.step = step
        self.trace = trace
        self.graph = graph = build_graph(replace_gradient_calls(trace.jaxpr, _forward_only))
        self.leaves = list(graph.scope.arguments)
        self.forwarded = find_forwarded_leaves(trace)
        self.reused = select_reused_leaves(step, self.forwarded)
        for result in trace.pinned_results:  # `out_shardings` may differ from the leaf's sharding.
            self.reused.pop(result, None)
        self.successors = find_successors(step, trace, graph)
        self._call_equations = find_gradient_calls(trace.jaxpr)

        # 1. The parameters, which tell the batch detection that their dims hold no examples.
        known = {self.leaves[index]: dim for index, dim in known_dims.items()}
        nnx_params = {index for index, info in enumerate(step.infos) if info.is_nnx_param}
        nnx_arrays = self._get_arrays(nnx_params)
        trained = find_trained_arrays(graph, self._call_equations, nnx_arrays, known)
        self.params = find_param_leaves(graph, trained)
        all_params = self.params | nnx_params
        param_arrays = trained | self._get_arrays(all_params)
        optimizer_state = find_optimizer_state(
            graph, self._call_equations, param_arrays, self.successors
        )
        self.detection = BatchDetection(graph, param_arrays, known, optimizer_state)
        weights = find_weight_leaves(graph, self.detection) | all_params

        # 2. The batch and the side inputs.
        data = self._list_leaves_outside_models(weights)
        self.batch_dims = self._register_batch_dims(data)
        self.side_inputs: set[int] = set()
        for index in set(data) - self.batch_dims.keys() - all_params:
            if self.detection.is_side_input(self.leaves[index]):
                self.side_inputs.add(index)
        self.weights = weights - self.batch_dims.keys() - self.side_inputs

        # 3. The losses. A further batch that they cannot divide becomes a side input after all.
        self.site_builder = builder = self._make_site_builder(num_parts)
        build_site = functools.cache(builder.build)  # Two calls of a jitted function share a site.
        self.calls: list[LossSite | None] = []
        for call in self._call_equations:
            self.calls.append(build_site(call, is_in_loop=call not in trace.jaxpr.eqns))
        for index in self._find_undivided_leaves(builder) - known_dims.keys():
            del self.batch_dims[index]
            self.side_inputs.add(index)

    @property
    def sites(self) -> list[LossSite]:
        """The distinct losses to plan, starting with the one that reads the most weights."""
        distinct = dict.fromkeys(filter(None, self.calls))
        return sorted(distinct, key=lambda site: (-site.weight_bytes, -site.activation_bytes))

    @property
    def changed_leaves(self) -> set[int]:
        """The leaves whose successor has another value."""
        return {leaf for leaf, new in self.successors.items() if self.forwarded.get(new) != leaf}

    @functools.cached_property
    def optimizer_leaves(self) -> set[int]:
        """The state from which the parameters are updated, such as Adam's moments, without scalars.

        An EMA does not affect the parameters, and a target network does so only through a loss.
        """

        def is_outside_of_losses(node: GraphNode) -> bool:
            return not any(is_inside(node, call) for call in self._call_equations)

        changed = self.changed_leaves
        new_params = [self.graph.results[self.successors[index]] for index in self.params & changed]
        sources = self.graph.find_dependencies(new_params, is_outside_of_losses)
        state = changed - self.params - self.batch_dims.keys()
        return {i for i in state if self.leaves[i] in sources and not self.is_small(i)}

    @functools.cached_property
    def outer_contractions(self) -> list[GraphNode]:
        """The matmuls, convolutions and attention outside of losses and ``jdml.aggregate``."""
        outer = []
        for node in self.graph.nodes:
            if node.kind not in _CONTRACTION_KINDS or is_in_method(node):
                continue
            if not any(is_inside(node, call) for call in self._call_equations):
                outer.append(node)
        return outer

    @functools.cached_property
    def outer_layer_shapes(self) -> set[tuple[tuple[int, ...], ...]]:
        """The operand shapes of the outer contractions that multiply examples by a weight."""
        outer = set(map(id, self.outer_contractions))
        shapes = set()
        for layer in self.detection.contractions:
            if id(layer.node) not in outer or layer.weight is None:
                continue
            if self.detection.find_traced_dim(layer.activation) is not None:
                shapes.add(get_operand_shapes(layer.node.equations[-1]))
        return shapes

    @functools.cached_property
    def layer_sources(self) -> set[GraphArray]:
        """The inputs of the layers that data passes through, and all arrays that they depend on."""
        inputs = (layer.activation for layer in self.detection.contractions)
        return self.graph.find_dependencies(inputs)

    @property
    def weight_flags(self) -> list[bool]:
        """Whether each leaf is a weight."""
        return [index in self.weights for index in range(len(self.leaves))]

    @functools.cached_property
    def batch_size(self) -> int:
        """The number of examples that the step takes or draws; for several batches, their gcd."""
        dims = [self.leaves[index].dims[dim] for index, dim in self.batch_dims.items()]
        dims = dims or self.site_builder.find_generated_batch_dims(self.detection.contractions)
        return math.gcd(*(self.graph.sizes[dim] for dim in dims)) or 1

    @property
    def inner_batch_size(self) -> int:
        """The number of examples in the first layer, after any reshaping or sampling."""
        dims = self.site_builder.find_generated_batch_dims(self.detection.contractions)
        return self.graph.sizes[dims[0]] if dims else self.batch_size

    @functools.cached_property
    def plain_gradient_lines(self) -> list[str]:
        """The source lines that differentiate a model with ``jax.grad``, not ``jdml.grad``."""
        backward = list(filter(is_in_backward_pass, self.outer_contractions))
        if self.step.options.workers and not (backward or self.calls):  # a model without matmuls
            backward = list(filter(is_in_backward_pass, self.graph.nodes))
        return list(dict.fromkeys(map(_locate_differentiation, backward)))

    @property
    def recording_obstacle(self) -> str:
        """Why ``jdml.grad`` has fallen back to plain ``jax.grad``, or ``""`` if it has not."""
        for node in filter(is_in_backward_pass, self.outer_contractions):
            for equation in node.equations:
                if reason := read_obstacle(equation):
                    return reason
        return ""

    @property
    def unplanned_lines(self) -> list[str]:
        """The source lines of the gradient calls that have matmuls, but no site."""
        contractions = [node for node in self.graph.nodes if node.kind in _CONTRACTION_KINDS]
        lines = []
        for call, site in zip(self._call_equations, self.calls, strict=True):
            if site is None and any(is_inside(node, call) for node in contractions):
                lines.append(locate_gradient_call(call))
        return lines

    @property
    def is_training(self) -> bool:
        """Whether the step computes a gradient, unlike an evaluation or a sampler."""
        return bool(self.calls or self.plain_gradient_lines)

    def is_small(self, index: int) -> bool:
        """Checks whether a leaf is no larger than a PRNG key."""
        return self.leaves[index].size <= 2

    def count_bytes(self, indices: Collection[int]) -> int:
        """Returns the unsharded size of these leaves."""
        return sum(self.leaves[index].num_bytes for index in indices)

    def describe_examples(self) -> str:
        """Returns a clause that names the leaves with examples, and ``sample_dims=``."""
        return self.step.describe_examples(self.leaves, self.batch_dims)

    def find_ambiguous_leaves(self) -> list[int]:
        """Returns leaves of which either or both could be the batch; empty if the batch is clear.

        In ``f(images) @ g(texts).T``, the texts could be one caption per image, or class prompts.
        """
        rule = self.detection.rule
        for batch, other in rule.ambiguous_pairs:
            if not (batch.inputs and other.inputs):
                continue
            is_batch_known = batch.roots & self.detection.sources.known_batch_roots
            # Even beside 8 known examples, 12 encoded texts could be examples too.
            is_other_unclear = other.is_layer_input and other in rule.side_inputs
            if not is_batch_known or is_other_unclear:
                return sorted(map(self.leaves.index, (batch.inputs[0], other.inputs[0])))
        return self._find_leaves_paired_by_broadcast()

    def _find_leaves_paired_by_broadcast(self) -> list[int]:
        """Returns leaves whose inferred batch dims meet in one array, as in ``a[:, None] - b``."""
        get_groups = self.graph.get_dim_groups().get_groups
        leaf_by_group = {}
        for index, dim in self.batch_dims.items():
            if index not in self.step.given_dims:
                leaf_by_group[get_groups(self.leaves[index])[dim]] = index
        for array in self.graph.arrays:
            if len(paired := leaf_by_group.keys() & get_groups(array)) > 1:
                return sorted(leaf_by_group[group] for group in paired)
        return []

    def find_implied_batch_leaves(self) -> list[int]:
        """Returns the leaves assumed to be a second batch, such as the captions beside images."""
        rule = self.detection.rule
        implied: list[int] = []
        for batch, other in rule.ambiguous_pairs:
            is_batch_known = batch.roots & self.detection.sources.known_batch_roots
            if is_batch_known and other in rule.batches:
                implied += map(self.leaves.index, other.inputs)
        # A separate term of the loss may have unlabelled examples, or fixed boundary points.
        # The rule lists the main batch first.
        passed = [batch for batch in rule.batches if batch.inputs and batch.is_layer_input]
        for other in passed[1:]:
            if other.roots.isdisjoint(passed[0].roots | self.detection.sources.known_batch_roots):
                implied += map(self.leaves.index, other.inputs)
        return sorted(set(implied))

    def find_mapped_leaves(self) -> list[int]:
        """Returns the leaves whose inferred batch dim comes after one that ``lax.map`` runs over.

        Unlike time in an RNN, a dim without a carry may well hold the examples.
        """
        map_lengths = set()
        for equation in walk_equations(self.graph.jaxpr):
            if get_op_kind(equation) is OpKind.SCAN:
                _, num_carries = get_scan_counts(equation)
                if num_carries == 0:
                    map_lengths.add(equation.params["length"])
        mapped = []
        for index, dim in self.batch_dims.items():
            is_inferred = index not in self.step.given_dims
            if is_inferred and dim > 0 and self.leaves[index].shape[0] in map_lengths:
                mapped.append(index)
        return mapped

    def get_dims_key(self, array: GraphArray) -> DimsKey:
        """Returns a key that is equal for arrays that the step combines elementwise."""
        return get_dims_key(self.graph, array)

    def find_batch_dims(self, arrays: Sequence[GraphArray]) -> list[int | None]:
        """Returns the batch dim of intermediate arrays, or None for those without one."""
        return self.detection.find_dims(arrays)

    def build_marked_graph(self, weights: Sequence[int], iterations: int = 1) -> DataflowGraph:
        """Returns a new graph for sharding inference, with the batch and these weights marked."""
        graph = build_graph(self.graph.jaxpr, while_iterations=iterations)
        graph.has_gradients = bool(self.plain_gradient_lines)
        leaves = graph.scope.arguments
        batch = {leaves[index]: leaves[index].dims[dim] for index, dim in self.batch_dims.items()}
        mark_arguments(graph, [leaves[index] for index in weights], batch)
        return graph

    def _get_arrays(self, indices: Collection[int]) -> set[GraphArray]:
        return {self.leaves[index] for index in indices}

    def _list_leaves_outside_models(self, weights: set[int]) -> list[int]:
        """Returns all leaves except those of arguments that have a kernel and no examples."""
        infos = self.step.infos
        models = set()
        for index in weights:
            if self.detection.is_kernel(self.leaves[index]):
                models.add(infos[index].argument)
        for info, leaf in zip(infos, self.leaves, strict=True):
            if self.detection.find_traced_dim(leaf) is not None:
                models.discard(info.argument)
        return [index for index, info in enumerate(infos) if info.argument not in models]

    def _register_batch_dims(self, indices: list[int]) -> dict[int, int]:
        """Returns leaf index → batch dim, and marks these dims in all arrays that have them."""
        dims = self.detection.find_dims([self.leaves[index] for index in indices])
        batch_dims = {}
        for index, dim in zip(indices, dims, strict=True):
            if dim is not None:
                batch_dims[index] = dim
                self.detection.add_batch_dim(self.leaves[index].dims[dim])
        return batch_dims

    def _make_site_builder(self, num_parts: int) -> SiteBuilder:
        given_roots = set()
        for index, dim in self.step.given_dims.items():
            if dim is not None:
                given_roots.add(self.graph.find_root(self.leaves[index].dims[dim]))
        weights = self._get_arrays(self.weights)
        return SiteBuilder(self.graph, self.detection, weights, given_roots, num_parts)

    def _find_undivided_leaves(self, builder: SiteBuilder) -> set[int]:
        """Returns the leaves of extra batches that stay whole, such as 3 points on 4 devices."""
        dims = {index: self.leaves[index].dims[dim] for index, dim in self.batch_dims.items()}
        divided = builder.select_divided(list(dims.values()))
        for call, site in zip(self._call_equations, self.calls, strict=True):
            if site is not None:
                operands = get_operands(self.graph, call)
                divided += [operands[position].dims[dim] for position, dim in site.batch.items()]
        roots = self.detection.sources.trace_back(divided)
        return {index for index, dim in dims.items() if self.graph.find_root(dim) not in roots}


def get_operand_shapes(equation: JaxprEqn) -> tuple[tuple[int, ...], ...]:
    """Returns the shapes by which an equation is recognized in another trace of its step."""
    return tuple(map(get_shape, equation.invars))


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


def _forward_only(loss: TracedLoss) -> FlatFunction:
    """Returns a stand-in for a gradient call, in which each gradient has its parameter's dims."""

    def function(*operands: Any) -> list[jax.Array]:
        outputs = loss.evaluate(*operands)
        params = operands[: loss.num_params]
        gradients = [param * outputs[0].astype(param.dtype) for param in params]
        return [*gradients, *outputs]

    return function
