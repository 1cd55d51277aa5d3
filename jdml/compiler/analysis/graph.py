"""The dataflow graph of a traced function, with the groups of dims that are sharded together.

Automatic sharding and the planners use this graph to compare layouts without compiling them. Two
dims are in the same *dimension group* if sharding one shards the other without communication, as
for the operands of an addition. An MLP has four groups, named b, d, f and e here::

    h = relu(x @ w1)   # x: [b, d], w1: [d, f], h: [b, f]
    y = h @ w2         # w2: [f, e], y: [b, e]

Likewise, the heads of an attention layer form one group, from the query kernel to the output
kernel. The groups are found by union-find, as in PartIR (Alabed et al., 2024). An unknown primitive
joins no dims.

This module defines the data structures. ``jdml.compiler.analysis.trace`` builds a graph, using the
per-primitive rules in ``jdml.compiler.analysis.graph_rules``.
"""

import dataclasses
import functools
import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from jax.extend.core import Jaxpr, JaxprEqn, Var
from jax.sharding import PartitionSpec as P

from jdml.compiler.analysis.ragged import RaggedMatmul
from jdml.tracing.components import find_reachable, find_root
from jdml.tracing.primitives import OpKind, get_primitive_name
from jdml.tracing.walk import describe_location

DimId = int
"""The unique id of one dim of one array. A dimension group has the id of one of its members."""


@dataclasses.dataclass(eq=False, slots=True)  # A frozen class would be far slower to create.
class GraphArray:
    """An abstract array of the traced function, with an id for each dim. Compared by identity."""

    dims: tuple[DimId, ...]
    shape: tuple[int, ...]
    dtype: Any

    @property
    def size(self) -> int:
        """Number of elements."""
        return math.prod(self.shape)

    @property
    def num_bytes(self) -> int:
        """The size of the unsharded array in bytes."""
        return self.size * getattr(self.dtype, "itemsize", 0)


class GraphNode(NamedTuple):
    """An operation in the dataflow graph.

    Calls, loops and branches have no node. Instead, the operations in their bodies do, and
    synthetic nodes of kind ``ANNOTATION`` connect a body with its surroundings. Their names are:

    - ``"link"``: forwards an array. At a ``shard_map`` boundary, ``params["spec"]`` is its spec.
    - ``"row"``: takes one iteration's slice of a stacked operand of a scan.
    - ``"rows"``: stacks a per-iteration result of a scan.
    - ``"carry"``: passes an array to the next iteration.

    The last two list the scan's stacked operands in ``params["stacked"]``.

    Attributes:
      kind, name, params: The kind, name and parameters of the primitive.
      operands, results: The input and output arrays.
      equations: The enclosing calls and loops, outermost first, followed by the node's equation.
    """

    kind: OpKind
    name: str
    params: Mapping[str, Any]
    operands: Sequence[GraphArray]
    results: Sequence[GraphArray]
    equations: tuple[JaxprEqn, ...]

    @property
    def line(self) -> str:
        """``file:line`` in the user's code."""
        return describe_location(*self.equations)

    def has_scope_of(self, other: GraphNode) -> bool:
        """Checks whether two operations are in the same call of one jaxpr."""
        return list(map(id, self.equations[:-1])) == list(map(id, other.equations[:-1]))


class ExampleOrder(NamedTuple):
    """The arrangement of the examples within a batch dim of size ``outer × count × inner``.

    A flattened ``[time × batch]`` dim has ``outer = time``, and two concatenated batches have
    ``outer = 2``. A flattened ``[batch × time]`` dim has ``outer = 1`` and ``inner = time``.

    Attributes:
      outer: The number of times that the dim cycles through the examples.
      count: The number of distinct examples along the dim.
      is_major: False for the second dim of a batch reshaped to ``[groups, group_size]``.
        If a scan runs over the groups, that dim is major, because the body sees only one group.
    """

    outer: int
    count: int  # type: ignore[assignment]
    is_major: bool = True


class MatmulOp(NamedTuple):
    """A matmul-like operation: a matmul, a convolution, or an embedding lookup or its gradient.

    Attributes:
      kind: ``"dot"``, ``"convolution"`` or ``"lookup"``.
      operands: The two arrays that it combines, keyed by operand position in the equation.
      result: The output array.
      flops: The total FLOPs of all repeats; 0 for a lookup. A ragged matmul counts one kernel per
        row.
      repeats: The number of times that the enclosing loops run the operation.
      unshardable_dims: Operand dims along which XLA cannot partition the operation, namely the rows
        of ``jax.lax.ragged_dot``.
      ragged: The group structure, if this is a ragged matmul.
      visible_share: For fused attention, the share of the scores that its band leaves; else None.
        Its ``flops`` are those for a half.
      is_float8: Whether the operands are rounded to fp8, whatever their dtype.
    """

    kind: str
    operands: dict[int, GraphArray]
    result: GraphArray
    flops: int
    repeats: int
    unshardable_dims: Sequence[DimId] = ()
    ragged: RaggedMatmul | None = None
    visible_share: float | None = None
    is_float8: bool = False

    @property
    def arrays(self) -> tuple[GraphArray, ...]:
        """The operands and the result."""
        return (*self.operands.values(), self.result)


class ImpliedCollective(NamedTuple):
    """A collective that becomes necessary if a dim is sharded.

    Attributes:
      dim: The dim whose sharding causes the collective.
      array: The array that is communicated.
      repeats: The number of times that the enclosing loops run the collective.
      is_sum: True for an all-reduce, False for an all-gather.
    """

    dim: DimId
    array: GraphArray
    repeats: int
    is_sum: bool


class SliceOp(NamedTuple):
    """A ``slice`` or ``split``, or one of their transposes, ``pad`` and ``concatenate``."""

    operands: Sequence[GraphArray]
    results: Sequence[GraphArray]


class ScanOp(NamedTuple):
    """A scan.

    Attributes:
      operands: The constants and the initial carries.
      results: The final carries.
      stacked: The operands that are scanned over.
      length: The number of iterations.
    """

    operands: Sequence[GraphArray]
    results: Sequence[GraphArray]
    stacked: Sequence[GraphArray]
    length: int


@dataclasses.dataclass
class GraphScope:
    """The graph's records for one possibly nested jaxpr, so that passes can look them up.

    Attributes:
      arguments: The arrays of the jaxpr's arguments.
      repeats: The number of times that the enclosing loops run the jaxpr.
      is_recomputed: Whether the backward pass recomputes the jaxpr, saving only its arguments.
      matmuls, slices, loops: The operations of each type, keyed by equation index.
      inner: The nested scopes, keyed by ``(equation index, parameter name, branch index)``. The
        branch index is None unless the parameter holds several jaxprs.
    """

    arguments: Sequence[GraphArray] = ()
    repeats: int = 1
    is_recomputed: bool = False
    matmuls: dict[int, MatmulOp] = dataclasses.field(default_factory=dict)
    slices: dict[int, SliceOp] = dataclasses.field(default_factory=dict)
    loops: dict[int, ScanOp] = dataclasses.field(default_factory=dict)
    inner: dict[tuple[int, str, int | None], GraphScope] = dataclasses.field(default_factory=dict)

    def walk(self) -> Iterator[GraphScope]:
        """Yields this scope and all nested scopes."""
        yield self
        for inner in self.inner.values():
            yield from inner.walk()


class DataflowGraph:
    """The arrays, operations and sharding costs of a traced function, valid for any mesh.

    Attributes:
      jaxpr: The traced function.
      enters_shard_maps: Whether the graph includes the bodies of ``shard_map`` calls, with
        per-shard shapes. If so, the dataflow is valid but the dimension groups are unreliable.
      while_iterations: The number of times that the body of a ``while_loop`` counts.
      array_by_var: The array of each variable. If several calls share a body, the last call wins.
      literals: The value of each array that represents a literal.
      weights: The arguments that are weights, in pytree leaf order.
      batch: The arguments that contain examples.
      results: The function's results, except for trace-time constants.
      nodes: The operations, in program order.
      example_layouts: The layout of each dim that indexes examples, keyed by ``find_root(dim)``.
      from_batch, from_weights: The arrays that depend on ``batch``, and on ``weights``.
      drawn_samples: The random arrays that hold samples, such as a generator's latents, each with
        the position of its sample dim; see ``jdml.compiler.analysis.drawn_samples``.
      from_drawn_samples: The arrays that depend on ``drawn_samples``.
      capacity_layouts: Like ``example_layouts``, for the slots of buffers that all examples share;
        see ``jdml.compiler.analysis.capacity_dims``.
      has_gradients: Whether the function includes the backward pass.
      arrays: All arrays, including those inside loops and calls.
      matmuls: All matmul-like operations.
      collectives: The communication that sharding causes in all other operations.
      unshardable_dims: Scanned dims, spatial dims of convolutions, and groups of ragged matmuls.
      constraints: The function's sharding constraints, as ``(array, spec)``.
      num_shard_maps: The number of ``shard_map`` calls that were treated as opaque.
      scope: The scope of the top-level jaxpr.
      sizes: The size of each dim, indexed by ``DimId``.
    """

    def __init__(
        self, jaxpr: Jaxpr, enters_shard_maps: bool = False, while_iterations: int = 1
    ) -> None:
        self.jaxpr, self.enters_shard_maps = jaxpr, enters_shard_maps
        self.while_iterations = while_iterations
        self.array_by_var: dict[Var, GraphArray] = {}
        self.literals: dict[GraphArray, Any] = {}
        self.weights: list[GraphArray] = []
        self.batch: list[GraphArray] = []
        self.results: list[GraphArray] = []
        self.nodes: list[GraphNode] = []
        self.example_layouts: dict[DimId, ExampleOrder] = {}
        self.from_batch: set[GraphArray] = set()
        self.from_weights: set[GraphArray] = set()
        self.drawn_samples: dict[GraphArray, int] = {}
        self.from_drawn_samples: set[GraphArray] = set()
        self.capacity_layouts: dict[DimId, ExampleOrder] = {}
        self.has_gradients = False
        self.arrays: list[GraphArray] = []
        self.matmuls: list[MatmulOp] = []
        self.collectives: list[ImpliedCollective] = []
        self.unshardable_dims: list[DimId] = []
        self.constraints: list[tuple[GraphArray, P]] = []
        self.num_shard_maps = 0
        self.scope = GraphScope()
        self.sizes: list[int] = []
        # The union-find forest of `join`, indexed by DimId.
        self._parents: list[DimId] = []
        # The pairs from `join_reshaped`. Whether they merge depends on the number of shards, so
        # `_find_dim_groups` applies them to a copy of the forest.
        self._reshapes: list[tuple[ImpliedCollective, ImpliedCollective]] = []
        # Like `example_layouts`, but `set_drawn_samples` adds the dims of drawn samples.
        self._sample_layouts = self.example_layouts
        # The cache of `get_dim_groups`, keyed by the number of shards.
        self._dim_groups: dict[int, DimGroups] = {}

    def new_array(self, aval: Any) -> GraphArray:
        """Adds an array with the shape and dtype of ``aval``. Each dim starts in a new group."""
        shape = tuple(getattr(aval, "shape", ()))  # Effect tokens have no shape.
        dims = tuple(range(len(self.sizes), len(self.sizes) + len(shape)))
        self.sizes += shape
        self._parents += dims
        self.arrays.append(GraphArray(dims, shape, getattr(aval, "dtype", None)))
        return self.arrays[-1]

    def join(self, dims: Iterable[DimId], others: Iterable[DimId]) -> None:
        """Merges the groups of each pair of equally sized dims, except broadcast dims of size 1."""
        for a, b in zip(dims, others, strict=False):
            if self.sizes[a] == self.sizes[b] and self.sizes[b] > 1:
                self._parents[find_root(self._parents, a)] = find_root(self._parents, b)

    def find_root(self, dim: DimId) -> DimId:
        """Returns the representative of all dims that :meth:`join` has merged with ``dim``."""
        return find_root(self._parents, dim)

    def join_reshaped(self, before: ImpliedCollective, after: ImpliedCollective) -> None:
        """Records that a reshape maps ``before.dim`` to ``after.dim``, whose sizes may differ.

        One dim is the leading factor of the other. They share a group only if the number of shards
        divides both sizes. Otherwise, sharding either dim costs the given collective. For example,
        a 4-way sharding of ``[3 * heads]`` does not carry over to the 3 of ``[3, heads]``.
        """
        self._reshapes.append((before, after))

    def set_drawn_samples(
        self, samples: dict[GraphArray, int], layouts: dict[DimId, ExampleOrder]
    ) -> None:
        """Records drawn samples. ``layouts`` extends ``example_layouts`` with their dims."""
        self.drawn_samples, self._sample_layouts = samples, layouts
        self.from_drawn_samples = self.find_dependents(samples)
        self._dim_groups.clear()

    def set_capacity_dims(self, layouts: dict[DimId, ExampleOrder]) -> None:
        """Records the capacity dims, which count as batch dims in the dimension groups."""
        self.capacity_layouts = layouts
        self._dim_groups.clear()

    def get_dim_groups(self, num_shards: int = 1) -> DimGroups:
        """Returns the cached dimension groups for ``num_shards``. The graph must be complete."""
        if num_shards not in self._dim_groups:
            self._dim_groups[num_shards] = self._find_dim_groups(num_shards)
        return self._dim_groups[num_shards]

    def _find_dim_groups(self, num_shards: int) -> DimGroups:
        parents, collectives = list(self._parents), list(self.collectives)
        for before, after in self._reshapes:
            is_divisible = not (
                self.sizes[before.dim] % num_shards or self.sizes[after.dim] % num_shards
            )
            if not is_divisible or self._is_outer_factor(before.dim, after.dim):
                collectives += (before, after)
            else:
                parents[find_root(parents, before.dim)] = find_root(parents, after.dim)
        group_by_dim = [find_root(parents, dim) for dim in range(len(parents))]
        layouts = self._sample_layouts | self.capacity_layouts
        batch = frozenset(group_by_dim[dim] for dim, layout in layouts.items() if layout.is_major)
        capacity = batch.intersection(group_by_dim[dim] for dim in self.capacity_layouts)
        return DimGroups(group_by_dim, batch, collectives, capacity)

    def _is_outer_factor(self, a: DimId, b: DimId) -> bool:
        """Checks whether one dim is ``[time × batch]`` and the other covers only ``time``."""
        factor, merged = sorted((a, b), key=self.sizes.__getitem__)
        root = self.find_root(merged)
        layout = self.capacity_layouts.get(root) or self._sample_layouts.get(root)
        return layout is not None and self.sizes[factor] <= layout.outer

    def get_example_layout(self, dim: DimId) -> ExampleOrder | None:
        """Returns the arrangement of the examples in ``dim``, or None if it is not a batch dim."""
        return self.example_layouts.get(self.find_root(dim))

    def has_uneven_batch(self, num_shards: int) -> bool:
        """Checks whether ``num_shards`` does not divide the examples of some argument."""
        return any(self.is_uneven(array, num_shards) for array in self.batch)

    def is_uneven(self, array: GraphArray, num_shards: int) -> bool:
        """Checks whether ``num_shards`` does not divide an array's examples."""
        dims = filter(self.get_example_layout, array.dims)
        return any(self.sizes[dim] % num_shards for dim in dims)

    def depends_on_batch(self, array: GraphArray) -> bool:
        """Checks whether the array depends on the batch, like an activation or a gradient."""
        return array in self.from_batch

    def depends_on_samples(self, array: GraphArray) -> bool:
        """Checks whether the array depends on the batch or on drawn samples."""
        return array in self.from_batch or array in self.from_drawn_samples

    def is_weight(self, array: GraphArray) -> bool:
        """Checks whether the array depends on the weights but not on any samples."""
        return array in self.from_weights and not self.depends_on_samples(array)

    @property
    def unknown_nodes(self) -> list[GraphNode]:
        """The nodes whose primitive is not listed in ``jdml.tracing.primitives``."""
        return [node for node in self.nodes if node.kind is OpKind.UNKNOWN]

    def is_zero(self, scalar: GraphArray) -> bool:
        """Checks for the literal 0, which JAX may have given a sharding."""
        producers = (node for node in self.nodes if scalar in node.results)
        node = None if scalar in self.literals else next(producers, None)
        if node is not None and get_primitive_name(node.equations[-1]) == "reshard":
            scalar = node.operands[0]
        return bool(self.literals.get(scalar) == 0)

    def find_dependents(
        self, arrays: Iterable[GraphArray], through: Callable[[GraphNode], bool] | None = None
    ) -> set[GraphArray]:
        """Returns ``arrays`` and their dependents, following nodes that satisfy ``through``."""
        nodes = self.nodes if through is None else filter(through, self.nodes)
        return find_reachable(arrays, ((node.operands, node.results) for node in nodes))

    def find_dependencies(
        self, arrays: Iterable[GraphArray], through: Callable[[GraphNode], bool] | None = None
    ) -> set[GraphArray]:
        """Returns ``arrays`` and what they depend on, following nodes that satisfy ``through``."""
        nodes = self.nodes if through is None else filter(through, self.nodes)
        return find_reachable(arrays, ((node.results, node.operands) for node in nodes))


class DimGroups:
    """The dimension groups of a graph for one number of shards.

    Layout searches query each array many times, so the two lookup functions are cached.

    Attributes:
      group_by_dim: The group of each dim, indexed by ``DimId``.
      batch: The groups that index the examples of the batch, drawn samples, or slots.
      capacity: The part of ``batch`` that indexes the slots of the experts' buffers.
      collectives: The communication that sharding causes outside of matmuls, including reshapes.
      get_groups: Returns the group of each dim of an array.
      has_batch_dim: Checks whether an array has a dim in one of the ``batch`` groups.
    """

    def __init__(
        self,
        group_by_dim: Sequence[DimId],
        batch: frozenset[DimId],
        collectives: Sequence[ImpliedCollective],
        capacity: frozenset[DimId] = frozenset(),
    ) -> None:
        self.capacity = capacity
        self.group_by_dim, self.batch, self.collectives = group_by_dim, batch, collectives

        @functools.cache
        def get_groups(array: GraphArray) -> tuple[DimId, ...]:
            return tuple(group_by_dim[dim] for dim in array.dims)

        @functools.cache
        def has_batch_dim(array: GraphArray) -> bool:
            return not batch.isdisjoint(get_groups(array))

        self.get_groups, self.has_batch_dim = get_groups, has_batch_dim
