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

from jdml.tracing.components import root
from jdml.tracing.primitives import Kind
from jdml.tracing.ragged import Ragged
from jdml.tracing.walk import line_of

Dim = int
"""The number of one dim of one array. A class has the number of one of its dims."""


@dataclasses.dataclass(frozen=True, eq=False)
class Array:
    """A value of the traced function."""

    dims: tuple[Dim, ...]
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


class Node(NamedTuple):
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

    kind: Kind
    name: str
    params: Mapping[str, Any]
    operands: Sequence[Array]
    results: Sequence[Array]
    equations: tuple[JaxprEqn, ...]

    @property
    def line(self) -> str:
        """``file:line`` in the user's code."""
        return line_of(*self.equations)


class Samples(NamedTuple):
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


class Product(NamedTuple):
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
    operands: dict[int, Array]
    result: Array
    flops: int
    repeats: int
    whole: Sequence[Dim] = ()
    ragged: Ragged | None = None

    @property
    def arrays(self) -> tuple[Array, ...]:
        """The operands and the result."""
        return (*self.operands.values(), self.result)


class Exchange(NamedTuple):
    """An array that devices sum (all-reduce) or gather, ``repeats`` times, if ``dim`` is split."""

    dim: Dim
    array: Array
    repeats: int
    is_sum: bool


class Cut(NamedTuple):
    """An operation between an array and parts of it: a slice, a split, or their transposes."""

    operands: Sequence[Array]
    results: Sequence[Array]


class Loop(NamedTuple):
    """A scan: the operands and results that every turn has whole, and its stacked operands."""

    operands: Sequence[Array]
    results: Sequence[Array]
    stacked: Sequence[Array]
    turns: int


@dataclasses.dataclass
class Scope:
    """The products, cuts, loops and inner scopes of one jaxpr, by the number of their equation.

    The key of an inner scope also has the name of the equation's parameter that holds its jaxpr,
    and the number of the branch if that parameter holds several. ``is_recomputed`` says that the
    backward pass runs the scope again, and keeps only its ``arguments``.
    """

    arguments: Sequence[Array] = ()
    repeats: int = 1
    is_recomputed: bool = False
    products: dict[int, Product] = dataclasses.field(default_factory=dict)
    cuts: dict[int, Cut] = dataclasses.field(default_factory=dict)
    loops: dict[int, Loop] = dataclasses.field(default_factory=dict)
    inner: dict[tuple[int, str, int | None], "Scope"] = dataclasses.field(default_factory=dict)

    def nested(self) -> Iterator["Scope"]:
        """This scope and all that lie inside it, at any depth."""
        yield self
        for inner in self.inner.values():
            yield from inner.nested()


class Graph:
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

    def __init__(self, jaxpr: ClosedJaxpr, enters_regions: bool = False) -> None:
        self.jaxpr, self.enters_regions = jaxpr, enters_regions
        self.array_of: dict[Var, Array] = {}
        self.literals: dict[Array, Any] = {}
        self.weights: list[Array] = []
        self.batch: list[Array] = []
        self.results: list[Array] = []
        self.nodes: list[Node] = []
        self.samples: dict[Dim, Samples] = {}
        self.from_batch: set[Array] = set()
        self.from_weights: set[Array] = set()
        self.has_gradients = False
        self.arrays: list[Array] = []
        self.products: list[Product] = []
        self.exchanges: list[Exchange] = []
        self.unsplittable: list[Dim] = []
        self.constraints: list[tuple[Array, P]] = []
        self.num_regions = 0
        self.scope = Scope()
        self.sizes: list[int] = []
        self._parents: list[Dim] = []
        self._reshapes: list[tuple[Exchange, Exchange]] = []
        self._classes: dict[int, Classes] = {}

    def new_array(self, aval: Any) -> Array:
        """Adds an array with this shape and dtype; each dim is in a class of its own."""
        shape = tuple(getattr(aval, "shape", ()))  # tokens have none
        dims = tuple(range(len(self.sizes), len(self.sizes) + len(shape)))
        self.sizes += shape
        self._parents += dims
        self.arrays.append(Array(dims, shape, getattr(aval, "dtype", None)))
        return self.arrays[-1]

    def join(self, dims: Iterable[Dim], others: Iterable[Dim]) -> None:
        """Puts each dim in the class of its partner, if both have one size; 1 is a broadcast."""
        for a, b in zip(dims, others, strict=False):
            if self.sizes[a] == self.sizes[b] > 1:
                self._parents[root(self._parents, a)] = root(self._parents, b)

    def root(self, dim: Dim) -> Dim:
        """The dim that stands for all that :meth:`join` has joined with this one."""
        return root(self._parents, dim)

    def join_reshaped(self, before: Exchange, after: Exchange) -> None:
        """Joins a dim with the major dim of those into which it is reshaped, or the reverse.

        This holds only for a number of parts that divides both. Otherwise they stay in two classes,
        each with its exchange: 4 devices cannot split ``[3 * heads]`` as the 3 of ``[3, heads]``.
        """
        self._reshapes.append((before, after))

    def classes(self, parts: int = 1) -> "Classes":
        """The classes for a split into this number of parts; the graph must be complete."""
        if parts not in self._classes:
            self._classes[parts] = self._find_classes(parts)
        return self._classes[parts]

    def _find_classes(self, parts: int) -> "Classes":
        parents, exchanges = list(self._parents), list(self.exchanges)
        for before, after in self._reshapes:
            is_divisible = not (self.sizes[before.dim] % parts or self.sizes[after.dim] % parts)
            if not is_divisible or self._lies_outside_samples(before.dim, after.dim):
                exchanges += (before, after)
            else:
                parents[root(parents, before.dim)] = root(parents, after.dim)
        of_dim = [root(parents, dim) for dim in range(len(parents))]
        batch = frozenset(of_dim[dim] for dim, samples in self.samples.items() if samples.is_major)
        return Classes(of_dim, batch, exchanges)

    def _lies_outside_samples(self, a: Dim, b: Dim) -> bool:
        """Whether one dim is the ``time`` of the other's ``[time × batch]``, and no sample."""
        part, merged = sorted((a, b), key=self.sizes.__getitem__)
        samples = self.samples_in(merged)
        return samples is not None and self.sizes[part] <= samples.outer

    def samples_in(self, dim: Dim) -> Samples | None:
        """Where the samples lie in a dim, if it has any."""
        return self.samples.get(self.root(dim))

    def has_samples(self, array: Array) -> bool:
        """Whether the array is computed from the batch: an activation, a loss or a gradient."""
        return array in self.from_batch

    def is_weight(self, array: Array) -> bool:
        """Whether the array is a weight, or is computed from weights and not from the batch."""
        return array in self.from_weights and array not in self.from_batch

    @property
    def unknown(self) -> list[Node]:
        """The operations that the table of primitives lacks."""
        return [node for node in self.nodes if node.kind is Kind.UNKNOWN]

    def reached_from(
        self, arrays: Iterable[Array], through: Callable[[Node], bool] | None = None
    ) -> set[Array]:
        """These arrays and all that are computed from them, by nodes that ``through`` accepts."""
        nodes = self.nodes if through is None else filter(through, self.nodes)
        return _closure(arrays, ((node.operands, node.results) for node in nodes))

    def needed_for(self, arrays: Iterable[Array]) -> set[Array]:
        """These arrays and all from which they are computed."""
        return _closure(arrays, ((node.results, node.operands) for node in self.nodes))


class Classes:
    """The class of every dim, those of the batch, and what splitting a dim costs.

    The searches for layouts ask about each array many times, so the answers are kept.

    Attributes:
      of: Gives the class of each dim of an array.
      has_batch: Tells whether an array is an activation with a dim of samples.
    """

    def __init__(
        self, of_dim: Sequence[Dim], batch: frozenset[Dim], exchanges: Sequence[Exchange]
    ) -> None:
        self.of_dim, self.batch, self.exchanges = of_dim, batch, exchanges

        @functools.cache
        def of(array: Array) -> tuple[Dim, ...]:
            return tuple(of_dim[dim] for dim in array.dims)

        @functools.cache
        def has_batch(array: Array) -> bool:
            return not batch.isdisjoint(of(array))

        self.of, self.has_batch = of, has_batch


def _closure(
    start: Iterable[Array], edges: Iterable[tuple[Sequence[Array], Sequence[Array]]]
) -> set[Array]:
    following: dict[Array, list[Array]] = collections.defaultdict(list)
    for sources, targets in edges:
        for source in sources:
            following[source] += targets
    reached: set[Array] = set()
    waiting = list(start)
    while waiting:
        if (array := waiting.pop()) not in reached:
            reached.add(array)
            waiting += following[array]
    return reached
