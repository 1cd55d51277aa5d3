"""The rules by which an operation without a body treats the indices of a dim separately.

Unlike those of ``tracing.operations``, a wrong rule here changes values. Each lists only what is
certain.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from jax.extend.core import JaxprEqn

from jdml.tracing.primitives import Kind, kind_of, name_of
from jdml.tracing.rows import draws, indexing
from jdml.tracing.rows.forms import (
    Link,
    Partial,
    Proof,
    Rows,
    atoms_of,
    forms_of,
    other_dims,
    proof_of,
)
from jdml.tracing.rows.numbers import Numbers
from jdml.tracing.walk import Atom, aval_of, shape_of

_PARTIALS = {
    "reduce_sum": Partial.SUM,
    "reduce_max": Partial.MAX,
    "reduce_or": Partial.MAX,
    "reduce_min": Partial.MIN,
    "reduce_and": Partial.MIN,
}
_SHAPES = {
    "broadcast_in_dim": ("shape",),
    "dynamic_slice": ("slice_sizes",),
    "slice": ("start_indices", "limit_indices"),
}
"""The parameters that have a size or an index for each dim of the result."""


def proofs_for(
    equation: JaxprEqn, position: int, rows: Rows, count: int, numbers: Numbers
) -> Iterator[Proof]:
    """The proofs in which the operand or result at this position has these rows."""
    name, kind = name_of(equation), kind_of(equation)
    if name == "reshape":
        yield from _reshape(equation, position, rows, count)
    elif kind in (Kind.GATHER, Kind.SCATTER):
        yield from indexing.proofs_for(equation, position, rows, count, numbers)
    elif kind is Kind.RANDOM or name == "iota":
        yield from draws.proofs_for(equation, rows, count)
    # A high-level primitive stores the types of its operands.
    elif name == equation.primitive.name and (rule := _BY_NAME.get(name) or _BY_KIND.get(kind)):
        for link in rule(equation):
            if link[position] == rows.dim and _keeps_turns(equation, link, rows.stride * count):
                params = _resized(equation, link[-1], count)
                yield proof_of(equation, forms_of(link, rows.stride), **params)


def _keeps_turns(equation: JaxprEqn, link: Link, period: int) -> bool:
    """Whether the linked dims are cut, joined and shifted only by whole turns of the parts."""
    name, params, dim = name_of(equation), equation.params, link[0]
    pairs = zip(atoms_of(equation), forms_of(link, 1), strict=True)
    lengths = [shape_of(x)[form.dim] for x, form in pairs if isinstance(form, Rows)]
    if name == "slice":
        lengths.append(params["start_indices"][dim])
    elif name == "pad":
        lengths.append(params["padding_config"][dim][0])
    return all(length % period == 0 for length in lengths)


def _resized(equation: JaxprEqn, dim: Any, count: int) -> dict[str, Any]:
    name, params = name_of(equation), equation.params
    if name == "split" and params["axis"] == dim:
        return {"sizes": tuple(size // count for size in params["sizes"])}
    if name == "pad":
        config = list(params["padding_config"])
        config[dim] = tuple(size // count for size in config[dim])
        return {"padding_config": tuple(config)}
    return {key: Rows(dim).shape(params[key], count) for key in _SHAPES.get(name, ())}


def _reshape(equation: JaxprEqn, position: int, rows: Rows, count: int) -> Iterator[Proof]:
    """The stride in the flattened array stays; a whole turn must fit into one dim."""
    old, new = map(shape_of, atoms_of(equation))
    orders = [list(equation.params["dimensions"] or range(len(old))), list(range(len(new)))]

    def step(side: int, dim: int) -> int:
        later = orders[side][orders[side].index(dim) + 1 :]
        return math.prod((old, new)[side][i] for i in later)

    flat, other = rows.stride * step(position, rows.dim), 1 - position
    for dim, size in enumerate((old, new)[other] if math.prod(old) else ()):
        stride, rest = divmod(flat, step(other, dim))
        if not rest and size % (stride * count) == 0:
            forms = (rows, Rows(dim, stride)) if other else (Rows(dim, stride), rows)
            yield proof_of(equation, forms, new_sizes=forms[1].shape(new, count))


def _rank(atom: Atom) -> int:
    return len(shape_of(atom))


def _same_dims(equation: JaxprEqn, mixed: Sequence[int] = ()) -> Iterator[Link]:
    """All arrays have one rank, or are scalars."""
    ranks = list(map(_rank, atoms_of(equation)))
    if set(ranks) <= {0, ranks[-1]}:
        for dim in other_dims(ranks[-1], mixed):
            yield [dim if rank else None for rank in ranks]


def _elementwise(equation: JaxprEqn) -> Iterator[Link]:
    shapes = list(map(shape_of, atoms_of(equation)))
    for dim, _ in enumerate(_same_dims(equation)):
        yield [dim if shape and shape[dim] != 1 else None for shape in shapes]


def _along(equation: JaxprEqn) -> Iterator[Link]:
    params, rank = equation.params, _rank(equation.invars[0])
    if name_of(equation) == "fft":
        return _same_dims(equation, range(rank - len(params["fft_lengths"]), rank))
    named = [params[x] % rank for x in ("axis", "dimension", "reduction_dimension") if x in params]
    return _same_dims(equation, named or range(rank))


def _window(equation: JaxprEqn) -> Iterator[Link]:
    params = equation.params
    keys = params.keys() & {"window_dimensions", "window_strides", "base_dilation"}
    mixed = [dim for key in keys for dim, size in enumerate(params[key]) if size != 1]
    return _same_dims(equation, mixed + [i for i, x in enumerate(params["padding"]) if any(x)])


def _slice(equation: JaxprEqn) -> Iterator[Link]:
    strides = equation.params["strides"] or ()
    return _same_dims(equation, [dim for dim, stride in enumerate(strides) if stride != 1])


def _pad(equation: JaxprEqn) -> Iterator[Link]:
    config = equation.params["padding_config"]
    return _same_dims(equation, [dim for dim, (_, _, between) in enumerate(config) if between])


def _dynamic_slice(equation: JaxprEqn) -> Iterator[Link]:
    """The start of a slice that spans its dim is clamped to 0."""
    sizes = zip(*filter(None, map(shape_of, atoms_of(equation))), strict=True)
    return _same_dims(equation, [dim for dim, x in enumerate(sizes) if len(set(x)) > 1])


def _collective(equation: JaxprEqn) -> Iterator[Link]:
    """It joins or cuts equal shards, or keeps them. An integer among its axes is a dim."""
    params = equation.params
    if params.get("tiled", True) and all(isinstance(x, str) for x in params.get("axes", ())):
        # The shapes do not show the pieces of a dim that an all-to-all both cuts and joins.
        both = {params.get("split_axis", -2)} & {params.get("concat_axis", -1)}
        yield from _same_dims(equation, list(both))


def _broadcast(equation: JaxprEqn) -> Iterator[Link]:
    old, new = map(shape_of, atoms_of(equation))
    kept = {x: i for i, x in enumerate(equation.params["broadcast_dimensions"]) if old[i] != 1}
    return ([kept.get(dim), dim] for dim in range(len(new)))


def _transpose(equation: JaxprEqn) -> Iterator[Link]:
    return ([old, new] for new, old in enumerate(equation.params["permutation"]))


def _without_dims(equation: JaxprEqn) -> Iterator[Link]:
    """Reductions, ``squeeze`` and ``unstack``."""
    params, name, operands = equation.params, name_of(equation), equation.invars
    key = "axes" if "axes" in params else "dimensions"
    gone = [params["axis"]] if name == "unstack" else params[key]
    for new, old in enumerate(other_dims(_rank(operands[0]), gone)):
        yield [*(old if _rank(x) else None for x in operands), *[new] * len(equation.outvars)]
    is_bitwise = name in ("reduce_or", "reduce_and") and aval_of(operands[0]).dtype != bool
    if name in _PARTIALS and not is_bitwise:
        yield from ([dim, _PARTIALS[name]] for dim in gone)


def _stack(equation: JaxprEqn) -> Iterator[Link]:
    kept = other_dims(_rank(equation.outvars[0]), [equation.params["axis"]])
    return ([*[old] * len(equation.invars), new] for old, new in enumerate(kept))


def _leading(equation: JaxprEqn, number: int) -> Iterator[Link]:
    return ([dim] * len(atoms_of(equation)) for dim in range(number))


def _dot(equation: JaxprEqn) -> Iterator[Link]:
    summed, batched = equation.params["dimension_numbers"]
    left, right = (other_dims(_rank(equation.invars[i]), summed[i], batched[i]) for i in (0, 1))
    kept = [*zip(*batched, strict=True), *((x, None) for x in left), *((None, x) for x in right)]
    yield from ([*pair, dim] for dim, pair in enumerate(kept))
    yield from ([*pair, Partial.SUM] for pair in zip(*summed, strict=True))


def _convolution(equation: JaxprEqn) -> Iterator[Link]:
    image, kernel, result = equation.params["dimension_numbers"]
    if equation.params["batch_group_count"] == 1:
        yield [image[0], None, result[0]]
    if equation.params["feature_group_count"] == 1:  # a kernel's gradient has samples as channels
        yield [image[1], kernel[1], Partial.SUM]


def _kernel(equation: JaxprEqn) -> Iterator[Link]:
    """See ``jdml.sharding.kernel.Kernel``."""
    for dim in range(len(equation.params["axes"])):
        operands = [dim if shape_of(x)[dim] != 1 else None for x in equation.invars]
        yield [
            *operands,
            *(dim if shape_of(x)[dim] != 1 else Partial.SUM for x in equation.outvars),
        ]


def _each_matrix(equation: JaxprEqn) -> Iterator[Link]:
    return _leading(equation, _rank(equation.invars[0]) - 2)


_COLLECTIVES = """
    all_gather all_gather_invariant all_to_all pmax pmin ppermute psum psum_invariant reduce_scatter
"""

Rule = Callable[[Any], Iterator[Link]]

_BY_KIND: dict[Kind, Rule] = {
    Kind.ELEMENTWISE: _elementwise,
    Kind.CONVOLUTION: _convolution,
    Kind.REDUCTION: _without_dims,
    Kind.ALONG: _along,
    Kind.WINDOW: _window,
    Kind.KERNEL: _kernel,
}
_BY_NAME: dict[str, Rule] = {
    "bitcast_convert_type": lambda x: _leading(x, min(map(_rank, atoms_of(x)))),
    "broadcast_in_dim": _broadcast,
    "concatenate": _same_dims,
    "dot_general": _dot,
    "dynamic_slice": _dynamic_slice,
    "dynamic_update_slice": _dynamic_slice,
    "lu_pivots_to_permutation": lambda x: _leading(x, _rank(x.invars[0]) - 1),
    "pad": _pad,
    "rev": lambda x: _same_dims(x, x.params["dimensions"]),
    "slice": _slice,
    "split": _same_dims,
    "squeeze": _without_dims,
    "stack": _stack,
    "tile": _same_dims,
    "transpose": _transpose,
    "unstack": _without_dims,
    **dict.fromkeys(("cholesky", "eigh", "lu", "qr", "svd", "triangular_solve"), _each_matrix),
    **dict.fromkeys(_COLLECTIVES.split(), _collective),
}
