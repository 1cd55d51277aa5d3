"""Builds the graph of a jaxpr: one rule for each kind of operation.

A rule joins the dims that an operation keeps, and notes what splitting the others would send. A
wrong or missing rule can cost bytes, but it cannot change a value.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from jax.extend.core import JaxprEqn, Literal
from jax.sharding import NamedSharding

from jdml.tracing.graph import Array, Cut, Dim, Exchange, Graph, Loop, Node, Product, Scope
from jdml.tracing.primitives import Kind, kind_of, name_of, params_of, recomputes_all
from jdml.tracing.ragged import GROUP, ROW, Ragged, ragged_of
from jdml.tracing.walk import AnyJaxpr, Atom, bodies, open_jaxpr, scan_counts


def add_jaxpr(
    graph: Graph, jaxpr: AnyJaxpr, scope: Scope, around: tuple[JaxprEqn, ...] = ()
) -> list[Array]:
    """Applies the rule of every equation; returns the arrays of the jaxpr's results.

    ``around`` are the equations of the calls and loops that contain the jaxpr.
    """
    jaxpr = open_jaxpr(jaxpr)
    values = dict(zip(jaxpr.invars, scope.arguments, strict=True))

    def read(variable: Atom) -> Array:
        if isinstance(variable, Literal):
            graph.literals[array := graph.new_array(variable.aval)] = variable.val
            return array
        if variable not in values:  # a constant
            return graph.new_array(variable.aval)
        return values[variable]

    for number, equation in enumerate(jaxpr.eqns):
        operands = [read(variable) for variable in equation.invars]
        results = [graph.new_array(variable.aval) for variable in equation.outvars]
        values.update(zip(equation.outvars, results, strict=True))
        kind, name, params = kind_of(equation), name_of(equation), params_of(equation)
        node = Node(kind, name, params, operands, results, (*around, equation))
        is_entered = kind is Kind.REGION and graph.enters_regions
        rule = _entered_region if is_entered else rule_for(kind, name)
        if rule not in _CONNECT_THEMSELVES:
            graph.nodes.append(node)
        rule(Operation(graph, scope, number, node))
    graph.array_of.update(values)
    return [read(variable) for variable in jaxpr.outvars]


class Operation(NamedTuple):
    """An equation with its arrays, and the means by which a rule describes it."""

    graph: Graph
    scope: Scope
    number: int
    node: Node

    @property
    def equation(self) -> JaxprEqn:
        return self.node.equations[-1]

    @property
    def params(self) -> Mapping[str, Any]:
        return self.node.params

    @property
    def operands(self) -> list[Array]:
        return list(self.node.operands)

    @property
    def results(self) -> list[Array]:
        return list(self.node.results)

    def gathering(self, array: Array, dim: Dim) -> Exchange:
        """The exchange that gathers the array if the dim is split."""
        return Exchange(dim, array, self.scope.repeats, is_sum=False)

    def needs_whole(self, array: Array, dims: Sequence[Dim]) -> None:
        """Notes that the array is gathered if one of these dims is split."""
        self.graph.exchanges += [self.gathering(array, dim) for dim in dims]

    def sums_over(self, dims: Sequence[Dim]) -> None:
        """Notes that the result is summed over the devices if one of these dims is split."""
        result, repeats = self.results[0], self.scope.repeats
        self.graph.exchanges += [Exchange(dim, result, repeats, is_sum=True) for dim in dims]

    def add_product(
        self,
        kind: str,
        terms: float = 0,
        positions: Sequence[int] = (0, 1),
        whole: Sequence[Dim] = (),
        ragged: Ragged | None = None,
    ) -> None:
        """Notes a product of two operands, with this number of terms for each result."""
        operands = {position: self.operands[position] for position in positions}
        flops = round(2 * terms * self.results[0].size) * self.scope.repeats
        product = Product(kind, operands, self.results[0], flops, self.scope.repeats, whole, ragged)
        self.scope.products[self.number] = product
        self.graph.products.append(product)

    def enter(
        self, name: str, arguments: Sequence[Array], iterations: int = 1, branch: int | None = None
    ) -> list[Array]:
        """Adds the jaxpr in the parameter ``name``; returns its results."""
        jaxpr = self.params[name] if branch is None else self.params[name][branch]
        scope = Scope(arguments, self.scope.repeats * iterations, recomputes_all(self.equation))
        self.scope.inner[self.number, name, branch] = scope
        return add_jaxpr(self.graph, jaxpr, scope, self.node.equations)

    def link(
        self, sources: Sequence[Array], targets: Sequence[Array], name: str = "link", **params: Any
    ) -> None:
        """Lets each array flow into its partner, and joins their last dims (see ``Node``)."""
        for source, target in zip(sources, targets, strict=True):
            self.graph.join(reversed(source.dims), reversed(target.dims))
            node = Node(Kind.ANNOTATION, name, params, [source], [target], self.node.equations)
            self.graph.nodes.append(node)


def _at(array: Array, positions: Sequence[int]) -> list[Dim]:
    return [array.dims[position] for position in positions]


def _without(array: Array, positions: Sequence[int]) -> list[Dim]:
    return [dim for position, dim in enumerate(array.dims) if position not in positions]


# Products


def _dot(op: Operation) -> None:
    if groups := ragged_of(op.equation):
        return _ragged_dot(op, groups)
    (left, right, *_), (result,) = op.operands, op.results
    ragged = op.params.get("ragged_dot_dimension_numbers")  # along a batch dim
    summed, batched = ragged.dot_dimension_numbers if ragged else op.params["dimension_numbers"]
    op.graph.join(_at(left, (*summed[0], *batched[0])), _at(right, (*summed[1], *batched[1])))
    kept = _at(left, batched[0]) + _without(left, (*summed[0], *batched[0]))
    kept += _without(right, (*summed[1], *batched[1]))
    op.graph.join(kept, result.dims)
    terms = math.prod(left.shape[position] for position in summed[0])
    op.add_product("dot", terms, whole=_at(left, ragged.lhs_ragged_dimensions if ragged else ()))


def _ragged_dot(op: Operation, ragged: Ragged) -> None:
    (left, right, sizes), (result,), indices = op.operands, op.results, ragged.indices
    first: dict[str, Dim] = {}
    for array, names in zip((left, right, result), indices[:3], strict=True):
        op.graph.join(array.dims, map(first.setdefault, names, array.dims))
    op.graph.join(sizes.dims[:-1], (first[name] for name in indices.sizes))
    op.graph.unsplittable.append(first[GROUP])
    lengths = indices.lengths(left.shape, right.shape, ragged.num_groups)
    # Each row meets one kernel, so the groups add no terms.
    terms = math.prod(n for name, n in lengths.items() if name != GROUP) / max(result.size, 1)
    whole = [first[ROW]] if ragged.platform is None else []
    op.add_product("dot", terms, whole=whole, ragged=ragged)


def _convolution(op: Operation) -> None:
    (image, kernel), (result,) = op.operands, op.results
    image_order, kernel_order, result_order = op.params["dimension_numbers"]
    samples, channels, *pixels = _at(image, image_order)
    kernel_out, kernel_in, *window = _at(kernel, kernel_order)
    result_samples, result_channels, *_ = _at(result, result_order)
    op.graph.join((samples, channels, kernel_out), (result_samples, kernel_in, result_channels))
    # A group's inputs reach only its own outputs, as in a depthwise convolution and its gradient.
    for dim, count in ((channels, "feature_group_count"), (samples, "batch_group_count")):
        if op.params[count] > 1:
            op.graph.join_reshaped(op.gathering(image, dim), op.gathering(result, result_channels))
    op.graph.unsplittable += pixels + window
    op.add_product("convolution", kernel.size // max(op.graph.sizes[kernel_out], 1))


def _gather(op: Operation) -> None:
    (table, indices), (result,) = op.operands, op.results
    numbers = op.params["dimension_numbers"]
    indexed, batched = numbers.collapsed_slice_dims, numbers.operand_batching_dims
    op.graph.join(_without(table, (*indexed, *batched)), _at(result, numbers.offset_dims))
    op.graph.join(indices.dims[:-1], _without(result, numbers.offset_dims))
    op.graph.join(_at(table, batched), _at(indices, numbers.start_indices_batching_dims))
    if indexed and numbers.offset_dims and not batched:  # rows, as of an embedding
        op.add_product("lookup")
    else:
        op.sums_over(_at(table, numbers.start_index_map))


def _scatter(op: Operation) -> None:
    (table, indices, updates), (result,) = op.operands, op.results
    numbers = op.params["dimension_numbers"]
    indexed, batched = numbers.inserted_window_dims, numbers.operand_batching_dims
    op.graph.join(table.dims, result.dims)
    op.graph.join(_without(table, (*indexed, *batched)), _at(updates, numbers.update_window_dims))
    op.graph.join(indices.dims[:-1], _without(updates, numbers.update_window_dims))
    op.graph.join(_at(table, batched), _at(indices, numbers.scatter_indices_batching_dims))
    if indexed and numbers.update_window_dims and not batched:
        # The gradient of a look-up is added to zeros, so only its shape relates it to the table.
        read = [x.operands.get(0) for x in op.graph.products if x.kind == "lookup"]
        for other in (x for x in read if x and x.shape == table.shape):
            op.graph.join(other.dims, table.dims)
        op.add_product("lookup", positions=(1, 2))


def _kernel(op: Operation) -> None:
    """Its leading dims are independent, as the samples and the heads are in attention."""
    num_leading = len(op.params["axes"])
    for array in (*op.operands, *op.results):
        op.graph.join(array.dims[:num_leading], op.results[0].dims)
        op.needs_whole(array, array.dims[num_leading:])
    op.add_product("dot", op.operands[1].shape[num_leading])


def _each_matrix(op: Operation) -> None:
    """A factorization or a solve keeps the leading dims, and needs each matrix whole."""
    first = op.operands[0]
    takes_vectors = op.node.name in ("lu_pivots_to_permutation", "tridiagonal_solve")
    num_leading = len(first.dims) - (1 if takes_vectors else 2)
    for array in (*op.operands, *op.results):
        op.graph.join(array.dims[:num_leading], first.dims)
        op.needs_whole(array, array.dims[num_leading:])


def _linear_solve(op: Operation) -> None:
    """``jnp.linalg.solve`` and others: of its four bodies, only ``solve`` runs."""
    lengths = op.params["const_lengths"]
    start = lengths.matvec + lengths.vecmat
    arguments = op.operands[start : start + lengths.solve] + op.operands[sum(lengths) :]
    branch = op.params["jaxprs"]._fields.index("solve")
    op.link(op.enter("jaxprs", arguments, branch=branch), op.results)


# Operations that move, add or remove dims


def _broadcast(op: Operation) -> None:
    op.graph.join(op.operands[0].dims, _at(op.results[0], op.params["broadcast_dimensions"]))


def _transpose(op: Operation) -> None:
    op.graph.join(_at(op.operands[0], op.params["permutation"]), op.results[0].dims)


def _reshape(op: Operation) -> None:
    """Of dims that are merged or divided, only the major one stays split."""
    operand, result = op.operands[0], op.results[0]

    def by_start(array: Array, order: Sequence[int] | None = None) -> dict[int, Dim]:
        """Each dim longer than 1, by the product of the sizes before it."""
        dims = array.dims if order is None else _at(array, order)
        sizes = [op.graph.sizes[dim] for dim in dims]
        return {math.prod(sizes[:i]): dim for i, dim in enumerate(dims) if sizes[i] > 1}

    before, after = by_start(operand, op.params.get("dimensions")), by_start(result)
    for start in before.keys() & after.keys():
        old, new = before.pop(start), after.pop(start)
        op.graph.join_reshaped(op.gathering(operand, old), op.gathering(result, new))
    op.needs_whole(operand, list(before.values()))
    op.needs_whole(result, list(after.values()))


def _squeeze(op: Operation) -> None:
    op.graph.join(_without(op.operands[0], op.params["dimensions"]), op.results[0].dims)


def _reduce(op: Operation) -> None:
    reduced = mixed_positions(op.node)
    for operand, result in zip(op.operands, op.results, strict=False):
        op.graph.join(_without(operand, reduced), result.dims)
    op.sums_over(_at(op.operands[0], reduced))


def _stack(op: Operation) -> None:
    """``stack`` and ``unstack``."""
    stacked, *parts = sorted((*op.operands, *op.results), key=lambda array: -len(array.dims))
    for part in parts:
        op.graph.join(part.dims, _without(stacked, [op.params["axis"]]))
    op.needs_whole(stacked, _at(stacked, [op.params["axis"]]))


def _keep_dims(op: Operation, mixed: Sequence[int] = ()) -> None:
    """Elementwise operations, and all others that keep the rank, such as slices and pooling.

    A dim is kept if its size stays, and if the operation does not mix its positions.
    """
    for result in op.results:
        for operand in op.operands:
            if len(operand.dims) != len(result.dims):
                continue
            op.graph.join(_without(operand, mixed), _without(result, mixed))
            for position, size in enumerate(operand.shape):
                if position in mixed or size not in (1, result.shape[position]):
                    smaller = min(operand, result, key=lambda array: array.size)
                    op.needs_whole(smaller, [operand.dims[position], result.dims[position]])


def _cut(op: Operation) -> None:
    _keep_dims(op)
    op.scope.cuts[op.number] = Cut(op.operands, op.results)


def mixed_positions(node: Node) -> Sequence[int]:
    """The dims along which a reduction, a window, a sort, an FFT or the like mixes positions."""
    params, rank = node.params, len(node.operands[0].dims)
    if node.kind is Kind.WINDOW:
        return [i for i, size in enumerate(params["window_dimensions"]) if size > 1]
    if node.name == "fft":
        return range(rank - len(params["fft_lengths"]), rank)
    names = ("axes", "axis", "dimensions", "dimension", "reduction_dimension")
    mixed = next((params[name] for name in names if name in params), -1)
    return [position % rank for position in (mixed if isinstance(mixed, Sequence) else [mixed])]


def _along(op: Operation) -> None:
    _keep_dims(op, mixed_positions(op.node))


def _keep_leading_dims(op: Operation) -> None:
    """Operations on random keys and on bits, which add or remove dims at the end."""
    for operand in op.operands:
        op.graph.join(operand.dims, op.results[0].dims)


def _keep_each(op: Operation) -> None:
    op.link(op.operands, op.results)


def _constraint(op: Operation) -> None:
    _keep_each(op)
    if isinstance(sharding := op.params["sharding"], NamedSharding):
        op.graph.constraints += [(op.operands[0], sharding.spec), (op.results[0], sharding.spec)]


def _nothing(op: Operation) -> None:
    """An operation that creates its result, in any layout."""


def _opaque(op: Operation) -> None:
    """A kernel, a callback or an unknown operation, which may need its arrays whole."""
    for array in (*op.operands, *op.results):
        op.needs_whole(array, array.dims)


def _region(op: Operation) -> None:
    op.graph.num_regions += 1
    _opaque(op)


# Calls and control flow


def _call(op: Operation) -> None:
    op.link(op.enter(bodies(op.equation)[0].name, op.operands), op.results)


def _entered_region(op: Operation) -> None:
    shards = [op.graph.new_array(x.aval) for x in open_jaxpr(op.params["jaxpr"]).invars]
    for whole, shard, spec in zip(op.operands, shards, op.params["in_specs"], strict=True):
        op.link([whole], [shard], spec=spec, is_argument=True)
    returned = op.enter("jaxpr", shards)
    for shard, whole, spec in zip(returned, op.results, op.params["out_specs"], strict=True):
        op.link([shard], [whole], spec=spec)


def _carries(op: Operation, initial: Sequence[Array]) -> list[Array]:
    """The arrays that a loop's body gets as its carries, first from ``initial``."""
    carries = [op.graph.new_array(array) for array in initial]
    op.link(initial, carries)
    return carries


def _scan(op: Operation) -> None:
    num_constants, num_carries = scan_counts(op.equation)
    num_whole, length = num_constants + num_carries, op.params["length"]
    whole, stacked = op.operands[:num_whole], op.operands[num_whole:]
    final, stacked_results = op.results[:num_carries], op.results[num_carries:]
    carries = _carries(op, whole[num_constants:])
    rows = [Array(array.dims[1:], array.shape[1:], array.dtype) for array in stacked]
    op.link(stacked, rows, "row")
    outputs = op.enter("jaxpr", whole[:num_constants] + carries + rows, length)
    op.link(outputs[:num_carries], carries, "carry", stacked=stacked)
    op.link(carries, final)
    op.link(outputs[num_carries:], stacked_results, "rows", stacked=stacked)
    op.graph.unsplittable += [array.dims[0] for array in stacked + stacked_results]
    op.scope.loops[op.number] = Loop(whole, final, stacked, length)


def _while(op: Operation) -> None:
    """The number of iterations is unknown, so the body counts once."""
    body_start = op.params["cond_nconsts"]
    carries_start = body_start + op.params["body_nconsts"]
    carries = _carries(op, op.operands[carries_start:])
    op.enter("cond_jaxpr", op.operands[:body_start] + carries)
    outputs = op.enter("body_jaxpr", op.operands[body_start:carries_start] + carries)
    op.link(outputs, carries, "carry", stacked=())
    op.link(carries, op.results)


def _cond(op: Operation) -> None:
    for branch in range(len(op.params["branches"])):
        op.link(op.enter("branches", op.operands[1:], branch=branch), op.results)


Rule = Callable[[Operation], None]

_BY_KIND: dict[Kind, Rule] = {
    Kind.ELEMENTWISE: _keep_dims,
    Kind.ANNOTATION: _keep_each,
    Kind.SOURCE: _nothing,
    Kind.RANDOM: _keep_leading_dims,
    Kind.GATHER: _gather,
    Kind.SCATTER: _scatter,
    Kind.MATMUL: _dot,
    Kind.CONVOLUTION: _convolution,
    Kind.REDUCTION: _reduce,
    Kind.ALONG: _along,
    Kind.WINDOW: _along,
    Kind.LINEAR_ALGEBRA: _each_matrix,
    Kind.COLLECTIVE: _keep_dims,
    Kind.KERNEL: _kernel,
    Kind.CALL: _call,
    Kind.SCAN: _scan,
    Kind.WHILE: _while,
    Kind.COND: _cond,
    Kind.REGION: _region,
    Kind.OPAQUE: _opaque,
    Kind.UNKNOWN: _opaque,
}
_BY_NAME: dict[str, Rule] = {
    "bitcast_convert_type": _keep_leading_dims,
    "broadcast_in_dim": _broadcast,
    "concatenate": _cut,
    "custom_linear_solve": _linear_solve,
    "dynamic_slice": _keep_dims,
    "dynamic_update_slice": _keep_dims,
    "pad": _cut,
    "reshape": _reshape,
    "rev": _along,
    "sharding_constraint": _constraint,
    "slice": _cut,
    "split": _cut,
    "squeeze": _squeeze,
    "stack": _stack,
    "tile": _keep_dims,
    "transpose": _transpose,
    "unstack": _stack,
}
_CONNECT_THEMSELVES = {
    _keep_each,
    _constraint,
    _linear_solve,
    _call,
    _entered_region,
    _scan,
    _while,
    _cond,
}
"""The rules after which not every result depends on every operand; they add their own nodes."""


def rule_for(kind: Kind, name: str) -> Rule:
    """The rule of a primitive; each one that rearranges elements has its own."""
    return _BY_NAME.get(name) or _BY_KIND[kind]
