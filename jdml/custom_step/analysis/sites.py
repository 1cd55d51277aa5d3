"""Classifies the operands of each gradient call as weights, examples and shared arrays.

The result is the call's site. For ``jdml.grad(loss)(params, teacher, x, key)``, the weights are
``params`` and the frozen ``teacher``, the batch is ``x``, and ``key`` is shared. The planner uses
the site to shard the loss and to split it into micro-batches.
"""

import dataclasses
import math
from collections.abc import Collection

from jax.extend.core import JaxprEqn, Literal

from jdml.compiler.analysis.graph import DataflowGraph, DimId, GraphArray, GraphNode
from jdml.custom_step.analysis.batch_detection import BatchDetection
from jdml.custom_step.analysis.contractions import Contraction
from jdml.custom_step.analysis.dim_sources import DimsKey, get_dims_key
from jdml.custom_step.gradient_call import TracedLoss, locate_gradient_call
from jdml.tracing.primitives import OpKind
from jdml.tracing.signature import is_key_like
from jdml.tracing.walk import get_shape


@dataclasses.dataclass(frozen=True, eq=False)
class LossSite:
    """A gradient call, with its operands classified by their positions.

    Attributes:
      loss: The differentiated function.
      line: The call's ``file:line``.
      weights: Position → dims key, for the differentiated operands and then the frozen weights.
        Arrays with the same key, such as a weight and its momentum, get the same sharding.
      batch: Position → batch dim, for the operands with examples.
      batch_size: The number of examples, even if the loss draws all of them itself. For several
        batches, it is the greatest common divisor of their sizes.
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
        """The positions of all other operands, such as PRNG keys and data for all examples."""
        positions = range(len(self.loss.jaxpr.in_avals))
        return sorted(set(positions) - self.weights.keys() - self.batch.keys())

    def format_batch_sizes(self) -> str:
        """Returns the number of examples for a message; for two batches, as in ``24 and 16``."""
        operands = self.loss.jaxpr.invars
        sizes = [get_shape(operands[position])[dim] for position, dim in self.batch.items()]
        return " and ".join(f"{size:,}" for size in dict.fromkeys(sizes or [self.batch_size]))


@dataclasses.dataclass(frozen=True)
class SiteBuilder:
    """Builds the sites of one step.

    Attributes:
      weights: The step's arguments that are weights.
      given_roots: The batch dims in the user's ``sample_dims``, as *roots*: the ids that dims share
        if the step matches them one to one.
      num_parts: The number of parts into which devices and micro-batches may divide a batch.
    """

    graph: DataflowGraph
    detection: BatchDetection
    weights: Collection[GraphArray]
    given_roots: set[DimId]
    num_parts: int

    def build(self, call: JaxprEqn, is_in_loop: bool) -> LossSite | None:
        """Returns the call's site, or None if it has no examples or differentiates them."""
        loss = call.params["loss"]
        operands = get_operands(self.graph, call)
        differentiates_constant = any(index not in operands for index in range(loss.num_params))
        if differentiates_constant:
            return None
        weights: dict[int, DimsKey] = {}
        batch_dims: dict[int, DimId] = {}
        found = self.detection.find_dims(list(operands.values()))
        for (position, array), dim in zip(operands.items(), found, strict=True):
            if position < loss.num_params:
                if dim is not None and array.shape[dim] > 1:
                    return None  # a gradient with respect to examples, as in an adversarial attack
                weights[position] = get_dims_key(self.graph, array)
            elif dim is not None:
                batch_dims[position] = array.dims[dim]
            elif self._is_frozen_weight(array):
                weights[position] = get_dims_key(self.graph, array)
        if {self.graph.sizes[dim] for dim in batch_dims.values()} == {1}:
            # The dataflow cannot follow a dim of size 1, and `seq` shards only the batch's arrays.
            for position, array in operands.items():
                if position not in weights and self._may_be_one_example(array):
                    batch_dims.setdefault(position, array.dims[0])

        layers = [layer for layer in self.detection.contractions if is_inside(layer.node, call)]
        if not batch_dims and not layers:
            return None
        dims = list(batch_dims.values()) or self.find_generated_batch_dims(layers)
        divided = self.select_divided(dims)
        sizes = [self.graph.sizes[dim] for dim in divided] or [1]
        if 0 in sizes:
            return None
        batch = {}
        for position, dim in batch_dims.items():
            if dim in divided:
                batch[position] = operands[position].dims.index(dim)
        loop_iterations = max((layer.op.repeats for layer in layers), default=1)
        return LossSite(
            loss=loss,
            line=locate_gradient_call(call),
            weights=weights,
            batch=batch,
            batch_size=math.gcd(*sizes),
            weight_bytes=sum(operands[position].num_bytes for position in weights),
            activation_bytes=self._count_activation_bytes(call) * loop_iterations,
            is_in_loop=is_in_loop,
        )

    def find_generated_batch_dims(self, layers: list[Contraction]) -> list[DimId]:
        """Returns the batch dims of a loss that draws or computes its own examples."""
        find_dim = self.detection.find_traced_dim
        return [layer.dim for layer in layers if find_dim(layer.activation) is not None]

    def select_divided(self, dims: list[DimId]) -> list[DimId]:
        """Selects the main batch, and any other that can be divided into as many parts.

        The main batch is the one that the user has named, or else the largest. The rest, such as a
        few boundary points of a PDE, stay whole, and do not limit how the main batch is divided.
        A graph's nodes belong to the batch of its edges, whatever their number.
        """
        if not dims:
            return []
        sizes = self.graph.sizes
        trace_back = self.detection.sources.trace_back
        named = [dim for dim in dims if trace_back([dim]) & self.given_roots]
        main = max(named or dims, key=sizes.__getitem__)
        main_roots = trace_back([main, *named])
        num_parts = math.gcd(sizes[main], self.num_parts)
        divided = []
        for dim in dims:
            is_from_main_batch = trace_back([dim]) & main_roots  # such as the slice x[:3]
            if is_from_main_batch or sizes[dim] % num_parts == 0 or self._is_indexed(dim, main):
                divided.append(dim)
        return divided

    def _is_indexed(self, dim: DimId, main: DimId) -> bool:
        """Checks whether the main batch has indices of the rows along ``dim``."""
        find_root = self.graph.find_root
        for node in self.graph.nodes:
            if node.kind in (OpKind.GATHER, OpKind.SCATTER):
                table, indices = (list(map(find_root, x.dims[:1])) for x in node.operands[:2])
                if table == [find_root(dim)] and indices == [find_root(main)]:
                    return True
        return False

    def _may_be_one_example(self, array: GraphArray) -> bool:
        is_shared = array in self.detection.sources.unbatched_arguments or is_key_like(array)
        return len(array.shape) > 1 and array.shape[0] == 1 and not is_shared

    def _is_frozen_weight(self, array: GraphArray) -> bool:
        if is_key_like(array):
            return False
        if array in self.weights:
            return True
        return self.detection.has_weight_dim(array) and not self.detection.is_side_input(array)

    def _count_activation_bytes(self, call: JaxprEqn) -> int:
        total = 0
        for node in self.graph.nodes:
            if not is_inside(node, call):
                continue
            for result in node.results:
                if self.detection.find_traced_dim(result) is not None:
                    total += result.num_bytes
        return total


def get_operands(graph: DataflowGraph, call: JaxprEqn) -> dict[int, GraphArray]:
    """Returns position → array for the operands that the graph has; it omits constants."""
    operands = {}
    for position, variable in enumerate(call.invars):
        if not isinstance(variable, Literal) and variable in graph.array_by_var:
            operands[position] = graph.array_by_var[variable]
    return operands


def is_inside(node: GraphNode, call: JaxprEqn) -> bool:
    """Checks whether a node belongs to the loss of a gradient call."""
    # The graph replaces each call with its forward pass, which keeps the call's output variables.
    return any(enclosing.outvars[:1] == call.outvars[:1] for enclosing in node.equations[:-1])
