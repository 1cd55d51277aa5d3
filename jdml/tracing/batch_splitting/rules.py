"""The rules by which an operation without a body treats the indices of a dim separately.

Unlike those of ``tracing.operations``, a wrong rule here changes values. Each lists only what is
certain.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from jax.extend.core import JaxprEqn

from jdml.tracing.batch_splitting import indexing, random_ops
from jdml.tracing.batch_splitting.forms import (
    DimLink,
    EquationSplit,
    PartialReduction,
    SplitDim,
    get_atoms,
    link_to_forms,
    make_split,
    other_dims,
)
from jdml.tracing.batch_splitting.index_evaluator import IndexEvaluator
from jdml.tracing.primitives import OpKind, get_op_kind, name_of
from jdml.tracing.walk import Atom, get_aval, get_shape

_PARTIAL_REDUCTIONS = {
    "reduce_sum": PartialReduction.SUM,
    "reduce_max": PartialReduction.MAX,
    "reduce_or": PartialReduction.MAX,
    "reduce_min": PartialReduction.MIN,
    "reduce_and": PartialReduction.MIN,
}
_SHAPE_PARAMS = {
    "broadcast_in_dim": ("shape",),
    "dynamic_slice": ("slice_sizes",),
    "slice": ("start_indices", "limit_indices"),
}
"""The parameters that have a size or an index for each dim of the result."""


def find_splits(
    equation: JaxprEqn,
    position: int,
    split_dim: SplitDim,
    num_chunks: int,
    index_evaluator: IndexEvaluator,
) -> Iterator[EquationSplit]:
    """The proofs in which the operand or result at this position has these rows."""
    name, kind = name_of(equation), get_op_kind(equation)
    if name == "reshape":
        yield from _find_reshape_splits(equation, position, split_dim, num_chunks)
    elif kind in (OpKind.GATHER, OpKind.SCATTER):
        yield from indexing.find_splits(equation, position, split_dim, num_chunks, index_evaluator)
    elif kind is OpKind.RANDOM or name == "iota":
        yield from random_ops.find_splits(equation, split_dim, num_chunks)
    # A high-level primitive stores the types of its operands.
    elif name == equation.primitive.name and (
        rule := _RULES_BY_NAME.get(name) or _RULES_BY_KIND.get(kind)
    ):
        for link in rule(equation):
            if link[position] == split_dim.dim and _is_aligned_to_period(
                equation, link, split_dim.stride * num_chunks
            ):
                params = _resize_params(equation, link[-1], num_chunks)
                yield make_split(equation, link_to_forms(link, split_dim.stride), **params)


def _is_aligned_to_period(equation: JaxprEqn, link: DimLink, period: int) -> bool:
    """Whether the linked dims are cut, joined and shifted only by whole turns of the parts."""
    name, params, dim = name_of(equation), equation.params, link[0]
    pairs = zip(get_atoms(equation), link_to_forms(link, 1), strict=True)
    lengths = [get_shape(x)[form.dim] for x, form in pairs if isinstance(form, SplitDim)]
    if name == "slice":
        lengths.append(params["start_indices"][dim])
    elif name == "pad":
        lengths.append(params["padding_config"][dim][0])
    return all(length % period == 0 for length in lengths)


def _resize_params(equation: JaxprEqn, dim: Any, num_chunks: int) -> dict[str, Any]:
    name, params = name_of(equation), equation.params
    if name == "split" and params["axis"] == dim:
        return {"sizes": tuple(size // num_chunks for size in params["sizes"])}
    if name == "pad":
        config = list(params["padding_config"])
        config[dim] = tuple(size // num_chunks for size in config[dim])
        return {"padding_config": tuple(config)}
    return {
        key: SplitDim(dim).chunk_shape(params[key], num_chunks)
        for key in _SHAPE_PARAMS.get(name, ())
    }


def _find_reshape_splits(
    equation: JaxprEqn, position: int, split_dim: SplitDim, num_chunks: int
) -> Iterator[EquationSplit]:
    """The stride in the flattened array stays; a whole turn must fit into one dim."""
    old, new = map(get_shape, get_atoms(equation))
    orders = [list(equation.params["dimensions"] or range(len(old))), list(range(len(new)))]

    def step(side: int, dim: int) -> int:
        later = orders[side][orders[side].index(dim) + 1 :]
        return math.prod((old, new)[side][i] for i in later)

    flat, other = split_dim.stride * step(position, split_dim.dim), 1 - position
    for dim, size in enumerate((old, new)[other] if math.prod(old) else ()):
        stride, rest = divmod(flat, step(other, dim))
        if not rest and size % (stride * num_chunks) == 0:
            forms = (
                (split_dim, SplitDim(dim, stride)) if other else (SplitDim(dim, stride), split_dim)
            )
            yield make_split(equation, forms, new_sizes=forms[1].chunk_shape(new, num_chunks))


def _rank(atom: Atom) -> int:
    return len(get_shape(atom))


def _same_rank_rule(equation: JaxprEqn, mixed: Sequence[int] = ()) -> Iterator[DimLink]:
    """All arrays have one rank, or are scalars."""
    ranks = list(map(_rank, get_atoms(equation)))
    if set(ranks) <= {0, ranks[-1]}:
        for dim in other_dims(ranks[-1], mixed):
            yield [dim if rank else None for rank in ranks]


def _elementwise_rule(equation: JaxprEqn) -> Iterator[DimLink]:
    shapes = list(map(get_shape, get_atoms(equation)))
    for dim, _ in enumerate(_same_rank_rule(equation)):
        yield [dim if shape and shape[dim] != 1 else None for shape in shapes]


def _along_dim_rule(equation: JaxprEqn) -> Iterator[DimLink]:
    params, rank = equation.params, _rank(equation.invars[0])
    if name_of(equation) == "fft":
        return _same_rank_rule(equation, range(rank - len(params["fft_lengths"]), rank))
    named = [params[x] % rank for x in ("axis", "dimension", "reduction_dimension") if x in params]
    return _same_rank_rule(equation, named or range(rank))


def _window_rule(equation: JaxprEqn) -> Iterator[DimLink]:
    params = equation.params
    keys = params.keys() & {"window_dimensions", "window_strides", "base_dilation"}
    mixed = [dim for key in keys for dim, size in enumerate(params[key]) if size != 1]
    return _same_rank_rule(equation, mixed + [i for i, x in enumerate(params["padding"]) if any(x)])


def _slice_rule(equation: JaxprEqn) -> Iterator[DimLink]:
    strides = equation.params["strides"] or ()
    return _same_rank_rule(equation, [dim for dim, stride in enumerate(strides) if stride != 1])


def _pad_rule(equation: JaxprEqn) -> Iterator[DimLink]:
    config = equation.params["padding_config"]
    return _same_rank_rule(equation, [dim for dim, (_, _, between) in enumerate(config) if between])


def _dynamic_slice_rule(equation: JaxprEqn) -> Iterator[DimLink]:
    """The start of a slice that spans its dim is clamped to 0."""
    sizes = zip(*filter(None, map(get_shape, get_atoms(equation))), strict=True)
    return _same_rank_rule(equation, [dim for dim, x in enumerate(sizes) if len(set(x)) > 1])


def _collective_rule(equation: JaxprEqn) -> Iterator[DimLink]:
    """It joins or cuts equal shards, or keeps them. An integer among its axes is a dim."""
    params = equation.params
    if params.get("tiled", True) and all(isinstance(x, str) for x in params.get("axes", ())):
        # The shapes do not show the pieces of a dim that an all-to-all both cuts and joins.
        both = {params.get("split_axis", -2)} & {params.get("concat_axis", -1)}
        yield from _same_rank_rule(equation, list(both))


def _broadcast_rule(equation: JaxprEqn) -> Iterator[DimLink]:
    old, new = map(get_shape, get_atoms(equation))
    kept = {x: i for i, x in enumerate(equation.params["broadcast_dimensions"]) if old[i] != 1}
    return ([kept.get(dim), dim] for dim in range(len(new)))


def _transpose_rule(equation: JaxprEqn) -> Iterator[DimLink]:
    return ([old, new] for new, old in enumerate(equation.params["permutation"]))


def _drop_dims_rule(equation: JaxprEqn) -> Iterator[DimLink]:
    """Reductions, ``squeeze`` and ``unstack``."""
    params, name, operands = equation.params, name_of(equation), equation.invars
    key = "axes" if "axes" in params else "dimensions"
    gone = [params["axis"]] if name == "unstack" else params[key]
    for new, old in enumerate(other_dims(_rank(operands[0]), gone)):
        yield [*(old if _rank(x) else None for x in operands), *[new] * len(equation.outvars)]
    is_bitwise = name in ("reduce_or", "reduce_and") and get_aval(operands[0]).dtype != bool
    if name in _PARTIAL_REDUCTIONS and not is_bitwise:
        yield from ([dim, _PARTIAL_REDUCTIONS[name]] for dim in gone)


def _stack_rule(equation: JaxprEqn) -> Iterator[DimLink]:
    kept = other_dims(_rank(equation.outvars[0]), [equation.params["axis"]])
    return ([*[old] * len(equation.invars), new] for old, new in enumerate(kept))


def _link_leading_dims(equation: JaxprEqn, num_dims: int) -> Iterator[DimLink]:
    return ([dim] * len(get_atoms(equation)) for dim in range(num_dims))


def _dot_rule(equation: JaxprEqn) -> Iterator[DimLink]:
    summed, batched = equation.params["dimension_numbers"]
    left, right = (other_dims(_rank(equation.invars[i]), summed[i], batched[i]) for i in (0, 1))
    kept = [*zip(*batched, strict=True), *((x, None) for x in left), *((None, x) for x in right)]
    yield from ([*pair, dim] for dim, pair in enumerate(kept))
    yield from ([*pair, PartialReduction.SUM] for pair in zip(*summed, strict=True))


def _convolution_rule(equation: JaxprEqn) -> Iterator[DimLink]:
    image, kernel, result = equation.params["dimension_numbers"]
    if equation.params["batch_group_count"] == 1:
        yield [image[0], None, result[0]]
    if equation.params["feature_group_count"] == 1:  # a kernel's gradient has samples as channels
        yield [image[1], kernel[1], PartialReduction.SUM]


def _kernel_rule(equation: JaxprEqn) -> Iterator[DimLink]:
    """See ``jdml.sharding.kernel.Kernel``."""
    for dim in range(len(equation.params["axes"])):
        operands = [dim if get_shape(x)[dim] != 1 else None for x in equation.invars]
        yield [
            *operands,
            *(dim if get_shape(x)[dim] != 1 else PartialReduction.SUM for x in equation.outvars),
        ]


def _linear_algebra_rule(equation: JaxprEqn) -> Iterator[DimLink]:
    return _link_leading_dims(equation, _rank(equation.invars[0]) - 2)


_COLLECTIVES = """
    all_gather all_gather_invariant all_to_all pmax pmin ppermute psum psum_invariant reduce_scatter
"""

SplitRule = Callable[[Any], Iterator[DimLink]]

_RULES_BY_KIND: dict[OpKind, SplitRule] = {
    OpKind.ELEMENTWISE: _elementwise_rule,
    OpKind.CONVOLUTION: _convolution_rule,
    OpKind.REDUCTION: _drop_dims_rule,
    OpKind.ALONG_DIM: _along_dim_rule,
    OpKind.WINDOW: _window_rule,
    OpKind.KERNEL: _kernel_rule,
}
_RULES_BY_NAME: dict[str, SplitRule] = {
    "bitcast_convert_type": lambda x: _link_leading_dims(x, min(map(_rank, get_atoms(x)))),
    "broadcast_in_dim": _broadcast_rule,
    "concatenate": _same_rank_rule,
    "dot_general": _dot_rule,
    "dynamic_slice": _dynamic_slice_rule,
    "dynamic_update_slice": _dynamic_slice_rule,
    "lu_pivots_to_permutation": lambda x: _link_leading_dims(x, _rank(x.invars[0]) - 1),
    "pad": _pad_rule,
    "rev": lambda x: _same_rank_rule(x, x.params["dimensions"]),
    "slice": _slice_rule,
    "split": _same_rank_rule,
    "squeeze": _drop_dims_rule,
    "stack": _stack_rule,
    "tile": _same_rank_rule,
    "transpose": _transpose_rule,
    "unstack": _drop_dims_rule,
    **dict.fromkeys(
        ("cholesky", "eigh", "lu", "qr", "svd", "triangular_solve"), _linear_algebra_rule
    ),
    **dict.fromkeys(_COLLECTIVES.split(), _collective_rule),
}
