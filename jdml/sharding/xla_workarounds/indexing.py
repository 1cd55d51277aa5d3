"""Chooses layouts for the arrays of a batched gather or scatter, as of ``take_along_axis``.

A batched dim occurs in the operand, the indices and the slices, which are a gather's result or a
scatter's updates. If these split it in different ways, XLA's partitioner merges their layouts:

- On three or more mesh axes, a gather can then give wrong numbers.
- Under the ``vmap`` over workers, it can swap the workers' axis with another. For logits that are
  split by the vocabulary and labels that are split by rows, it sends the logits between workers.
"""

from collections.abc import Sequence

from jax.extend.core import JaxprEqn
from jax.sharding import PartitionSpec as P

from jdml.sharding.xla_workarounds.manual_ops import layout_to_spec
from jdml.sharding.xla_workarounds.sharding_estimate import AxesPerDim
from jdml.tracing.primitives import OpKind, get_op_kind, name_of


def is_batched_indexing(equation: JaxprEqn) -> bool:
    """Whether the equation is a gather or a scatter that has batched dims."""
    is_indexing = name_of(equation) == "gather" or get_op_kind(equation) is OpKind.SCATTER
    return is_indexing and bool(equation.params["dimension_numbers"].operand_batching_dims)


def choose_consistent_specs(
    equation: JaxprEqn, layouts: Sequence[AxesPerDim], constrain_all: bool
) -> list[P | None]:
    """A constraint for each operand and the result, or None; the operand's layout prevails.

    Args:
      equation: A batched gather or scatter.
      layouts: The predicted layouts of its operands and its result.
      of_all_arrays: Whether to constrain every array, so that they agree even if the prediction is
        wrong. Otherwise only indices that are predicted to differ get a constraint.
    """
    batched = _find_batched_dims(equation, layouts)
    found = [[layout[dim] for dim in dims] for layout, dims in zip(layouts, batched, strict=True)]
    wanted, specs = found[0], list[P | None]([None] * len(layouts))
    # A dim that no array is predicted to split stays open, because XLA may know a split.
    is_split = [any(axes) for axes in zip(*found, strict=True)]
    if constrain_all and any(is_split):
        for number, (layout, dims) in enumerate(zip(layouts, batched, strict=True)):
            closed = {dim: wanted[i] or None for i, dim in enumerate(dims) if is_split[i]}
            specs[number] = P(*(closed.get(dim, P.UNCONSTRAINED) for dim in range(len(layout))))
    if found[1] != wanted:
        of_dim = dict(zip(batched[1], wanted, strict=True))
        specs[1] = layout_to_spec(tuple(of_dim.get(dim, ()) for dim in range(len(layouts[1]))))
    return specs


def _find_batched_dims(equation: JaxprEqn, layouts: Sequence[AxesPerDim]) -> list[tuple[int, ...]]:
    """The positions of the batched dims in each operand and in the result."""
    numbers, is_gather = equation.params["dimension_numbers"], name_of(equation) == "gather"
    if is_gather:
        in_indices, windows = numbers.start_indices_batching_dims, numbers.offset_dims
    else:
        in_indices, windows = numbers.scatter_indices_batching_dims, numbers.update_window_dims
    # Beside its windows, the array of slices has the leading dims of the indices, in their order.
    others = [dim for dim in range(len(layouts[2])) if dim not in windows]
    dims = [numbers.operand_batching_dims, in_indices, tuple(others[dim] for dim in in_indices)]
    return dims if is_gather else [*dims, numbers.operand_batching_dims]
