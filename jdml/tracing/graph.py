"""The arrays of a traced function, the data flow between them, and the classes of their dims.

Two dims are in one class if splitting one over devices splits the other without communication, as
for the operands of an addition. The batch is one class. The heads of an attention layer are
another, from the query's kernel to that of the output, and so are the hidden units of an MLP. The
classes are found by union-find, as in PartIR (Alabed et al., 2024).
"""

import collections
import dataclasses
import functools
import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from jax.extend.core import ClosedJaxpr, JaxprEqn, Var
from jax.sharding import PartitionSpec as P

from jdml.tracing.components import find_root
from jdml.tracing.primitives import OpKind
from jdml.tracing.ragged import RaggedMatmul
from jdml.tracing.walk import describe_location

DimId = int
"""The number of one dim of one array. A class has the number of one of its dims."""


@dataclasses.dataclass(frozen=True, eq=False)
class GraphArray:
    """A value of the traced function."""

    dims: tuple[DimId, ...]
    shape: tuple[int, ...]
    dtype: Any

    @property
    def size(self) -> int:
        """Number of elements."""
        return math.prod(self.shape)

    @property
    def num_bytes(self) -> int:
        """Bytes of the whole array."""
        return self.size * getattr(self.dtype, "itemsize", 0)


class GraphNode(NamedTuple):
    """An operation in the data flow.

    Calls, loops and branches have no node. The operations of their bodies do, and nodes of the kind
    ``ANNOTATION`` connect these with the outside: ``"link"`` passes an array on, ``"row"`` takes
    the row of a scan's stacked operand, ``"rows"`` stacks a result, and ``"carry"`` passes an array
    to the next iteration. The last two have the scan's stacked operands in ``params["stacked"]``.
    A link into or out of a ``shard_map`` has its ``params["spec"]``.

    Attributes:
      kind, name, params: Those of its primitive.
      operands, results: Its arrays.
      equations: The calls and loops around it, the outermost first, and its own equation.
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


class ExampleLayout(NamedTuple):
    """Where the samples lie in a dim, whose size is ``outer × count × inner``.

    The dim ``[time × batch]`` of a time-major array has ``outer = time``, two concatenated batches
    have ``outer = 2``, and the tokens ``[batch × time]`` have ``outer = 1`` and ``inner = time``.

    Attributes:
      outer: How often the dim runs through the samples.
      count: How many samples it distinguishes.
      is_major: False for the second dim of ``[groups, samples of a group]``.
      is_group: Whether it is such a dim, but a scan runs over the groups; it is then major too.
    """

    outer: int
    count: int  # type: ignore[assignment]
    is_major: bool = True
    is_group: bool = False


class MatmulOp(NamedTuple):
    """A matrix product, a convolution, or a look-up in a table or its transpose.

    Attributes:
      kind: ``"dot"``, ``"convolution"`` or ``"lookup"``.
      operands: The arrays that it combines, by their position in the equation.
      result: Its result.
      flops: Operations of all repetitions; 0 for a look-up.
      repeats: How often the loops around it run it.
      whole: Dims of its operands along which XLA cannot divide it: the rows of JAX's ragged
        matmul.
      ragged: The groups of a ragged matmul, whose ``flops`` are those that its rows need.
    """

    kind: str
    operands: dict[int, GraphArray]
    result: GraphArray
    flops: int
    repeats: int
    unshardable_dims: Sequence[DimId] = ()
    ragged: RaggedMatmul | None = None

    @property
    def arrays(self) -> tuple[GraphArray, ...]:
        """The operands and the result."""
        return (*self.operands.values(), self.result)


class ImpliedCollective(NamedTuple):
    """An array that devices sum (all-reduce) or gather, ``repeats`` times, if ``dim`` is split."""

    dim: DimId
    array: GraphArray
    repeats: int
    is_sum: bool


class SliceOp(NamedTuple):
    """An operation between an array and parts of it: a slice, a split, or their transposes."""

    operands: Sequence[GraphArray]
    results: Sequence[GraphArray]


class ScanOp(NamedTuple):
    """A scan: the operands and results that every turn has whole, and its stacked operands."""

    operands: Sequence[GraphArray]
    results: Sequence[GraphArray]
    stacked: Sequence[GraphArray]
    length: int


@dataclasses.dataclass
class GraphScope:
    """The products, cuts, loops and inner scopes of one jaxpr, by the number of their equation.

    The key of an inner scope also has the name of the equation's parameter that holds its jaxpr,
    and the number of the branch if that parameter holds several. ``is_recomputed`` says that the
    backward pass runs the scope again, and keeps only its ``arguments``.
    """

    arguments: Sequence[GraphArray] = ()
    repeats: int = 1
    is_recomputed: bool = False
    matmuls: dict[int, MatmulOp] = dataclasses.field(default_factory=dict)
    slices: dict[int, SliceOp] = dataclasses.field(default_factory=dict)
    loops: dict[int, ScanOp] = dataclasses.field(default_factory=dict)
    inner: dict[tuple[int, str, int | None], "GraphScope"] = dataclasses.field(default_factory=dict)

    def walk(self) -> Iterator["GraphScope"]:
        """This scope and all that lie inside it, at any depth."""
        yield self
        for inner in self.inner.values():
            yield from inner.walk()


class DataflowGraph:
    """What one trace says about how a function can be divided; it serves every mesh.

    Attributes:
      jaxpr: The traced function.
      enters_regions: Whether it has the operations inside a ``shard_map``, with the shapes of
        shards. It then shows the data flow, but its classes of dims mean little.
      array_of: The array of each variable; in a body that several calls share, that of the last.
      literals: The value of each array that stands for a literal.
      weights: The arguments that are weights, in the order of their leaves.
      batch: The arguments that hold samples.
      results: The function's results that are not known while tracing.
      nodes: The operations, in the order of the program.
      samples: The dims that number samples, by their ``root``.
      from_batch, from_weights: The arrays that are computed from ``batch``, and from ``weights``.
      has_gradients: Whether the function contains the backward pass too.
      arrays: Every value, also those inside loops and calls.
      products: Every product.
      exchanges: What splitting a dim costs outside of products.
      unsplittable: Dims that a loop runs over, and those of a convolution's window.
      constraints: The arrays that the function constrains itself, with their specs.
      num_regions: Number of its ``shard_map`` calls.
      scope: Where the products stand in the jaxpr.
    """

    def __init__(self, jaxpr: ClosedJaxpr, enters_shard_maps: bool = False) -> None:
        self.jaxpr, self.enters_shard_maps = jaxpr, enters_shard_maps
        self.array_by_var: dict[Var, GraphArray] = {}
        self.literals: dict[GraphArray, Any] = {}
        self.weights: list[GraphArray] = []
        self.batch: list[GraphArray] = []
        self.results: list[GraphArray] = []
        self.nodes: list[GraphNode] = []
        self.example_layouts: dict[DimId, ExampleLayout] = {}
        self.from_batch: set[GraphArray] = set()
        self.from_weights: set[GraphArray] = set()
        self.has_gradients = False
        self.arrays: list[GraphArray] = []
        self.matmuls: list[MatmulOp] = []
        self.collectives: list[ImpliedCollective] = []
        self.unshardable_dims: list[DimId] = []
        self.constraints: list[tuple[GraphArray, P]] = []
        self.num_shard_maps = 0
        self.scope = GraphScope()
        self.sizes: list[int] = []
        self._parents: list[DimId] = []
        self._reshapes: list[tuple[ImpliedCollective, ImpliedCollective]] = []
        self._dim_groups: dict[int, DimGroups] = {}

    def new_array(self, aval: Any) -> GraphArray:
        """Adds an array with this shape and dtype; each dim is in a class of its own."""
        shape = tuple(getattr(aval, "shape", ()))  # tokens have none
        dims = tuple(range(len(self.sizes), len(self.sizes) + len(shape)))
        self.sizes += shape
        self._parents += dims
        self.arrays.append(GraphArray(dims, shape, getattr(aval, "dtype", None)))
        return self.arrays[-1]

    def join(self, dims: Iterable[DimId], others: Iterable[DimId]) -> None:
        """Puts each dim in the class of its partner, if both have one size; 1 is a broadcast."""
        for a, b in zip(dims, others, strict=False):
            if self.sizes[a] == self.sizes[b] > 1:
                self._parents[find_root(self._parents, a)] = find_root(self._parents, b)

    def find_root(self, dim: DimId) -> DimId:
        """The dim that stands for all that :meth:`join` has joined with this one."""
        return find_root(self._parents, dim)

    def join_reshaped(self, before: ImpliedCollective, after: ImpliedCollective) -> None:
        """Joins a dim with the major dim of those into which it is reshaped, or the reverse.

        This holds only for a number of parts that divides both. Otherwise they stay in two classes,
        each with its exchange: 4 devices cannot split ``[3 * heads]`` as the 3 of ``[3, heads]``.
        """
        self._reshapes.append((before, after))

    def get_dim_groups(self, num_shards: int = 1) -> "DimGroups":
        """The classes for a split into this number of parts; the graph must be complete."""
        if num_shards not in self._dim_groups:
            self._dim_groups[num_shards] = self._find_dim_groups(num_shards)
        return self._dim_groups[num_shards]

    def _find_dim_groups(self, num_shards: int) -> "DimGroups":
        parents, exchanges = list(self._parents), list(self.collectives)
        for before, after in self._reshapes:
            is_divisible = not (
                self.sizes[before.dim] % num_shards or self.sizes[after.dim] % num_shards
            )
            if not is_divisible or self._is_outer_factor(before.dim, after.dim):
                exchanges += (before, after)
            else:
                parents[find_root(parents, before.dim)] = find_root(parents, after.dim)
        of_dim = [find_root(parents, dim) for dim in range(len(parents))]
        batch = frozenset(
            of_dim[dim] for dim, samples in self.example_layouts.items() if samples.is_major
        )
        return DimGroups(of_dim, batch, exchanges)

    def _is_outer_factor(self, a: DimId, b: DimId) -> bool:
        """Whether one dim is the ``time`` of the other's ``[time × batch]``, and no sample."""
        part, merged = sorted((a, b), key=self.sizes.__getitem__)
        samples = self.get_example_layout(merged)
        return samples is not None and self.sizes[part] <= samples.outer

    def get_example_layout(self, dim: DimId) -> ExampleLayout | None:
        """Where the samples lie in a dim, if it has any."""
        return self.example_layouts.get(self.find_root(dim))

    def depends_on_batch(self, array: GraphArray) -> bool:
        """Whether the array is computed from the batch: an activation, a loss or a gradient."""
        return array in self.from_batch

    def is_weight(self, array: GraphArray) -> bool:
        """Whether the array is a weight, or is computed from weights and not from the batch."""
        return array in self.from_weights and array not in self.from_batch

    @property
    def unknown_nodes(self) -> list[GraphNode]:
        """The operations that the table of primitives lacks."""
        return [node for node in self.nodes if node.kind is OpKind.UNKNOWN]

    def find_dependents(
        self, arrays: Iterable[GraphArray], through: Callable[[GraphNode], bool] | None = None
    ) -> set[GraphArray]:
        """These arrays and all that are computed from them, by nodes that ``through`` accepts."""
        nodes = self.nodes if through is None else filter(through, self.nodes)
        return _find_reachable(arrays, ((node.operands, node.results) for node in nodes))

    def find_dependencies(self, arrays: Iterable[GraphArray]) -> set[GraphArray]:
        """These arrays and all from which they are computed."""
        return _find_reachable(arrays, ((node.results, node.operands) for node in self.nodes))


class DimGroups:
    """The class of every dim, those of the batch, and what splitting a dim costs.

    The searches for layouts ask about each array many times, so the answers are kept.

    Attributes:
      of: Gives the class of each dim of an array.
      has_batch: Tells whether an array is an activation with a dim of samples.
    """

    def __init__(
        self,
        group_by_dim: Sequence[DimId],
        batch: frozenset[DimId],
        collectives: Sequence[ImpliedCollective],
    ) -> None:
        self.group_by_dim, self.batch, self.collectives = group_by_dim, batch, collectives

        @functools.cache
        def of(array: GraphArray) -> tuple[DimId, ...]:
            return tuple(group_by_dim[dim] for dim in array.dims)

        @functools.cache
        def has_batch(array: GraphArray) -> bool:
            return not batch.isdisjoint(of(array))

        self.get_groups, self.has_batch_dim = of, has_batch


def _find_reachable(
    start: Iterable[GraphArray], edges: Iterable[tuple[Sequence[GraphArray], Sequence[GraphArray]]]
) -> set[GraphArray]:
    following: dict[GraphArray, list[GraphArray]] = collections.defaultdict(list)
    for sources, targets in edges:
        for source in sources:
            following[source] += targets
    reached: set[GraphArray] = set()
    waiting = list(start)
    while waiting:
        if (array := waiting.pop()) not in reached:
            reached.add(array)
            waiting += following[array]
    return reached
