"""Says which operations are linear, and so may be applied to each term in place of the sum."""

from collections.abc import Sequence

import numpy as np
from jax.sharding import PartitionSpec as P

from jdml.sharding.divisibility import entry_to_axes
from jdml.sharding.xla_workarounds.sharding_estimate import Axes
from jdml.tracing.batch_splitting.linear import (
    BILINEAR_PRIMITIVES,
    ZERO_PRESERVING_PRIMITIVES,
    find_linear_operands,
)
from jdml.tracing.graph import DataflowGraph, GraphArray, GraphNode
from jdml.tracing.interpret import is_plain_call
from jdml.tracing.primitives import CONTROL_FLOW, OpKind, get_named_axes, get_op_kind, name_of
from jdml.tracing.walk import get_aval, is_float

_SUPPORTED_ANNOTATIONS = (
    "layout_constraint",
    "name",
    "optimization_barrier",
    "pvary",
    "sharding_constraint",
)
"""The annotations that terms can have; others, such as ``device_put``, place the whole array."""


def find_zero_arrays(graph: DataflowGraph) -> set[GraphArray]:
    """The arrays that are known to be zeros."""
    zeros = {array for array, value in graph.literals.items() if not np.any(value)}
    for node in graph.nodes:
        if name_of(node.equations[-1]) in ZERO_PRESERVING_PRIMITIVES and node.operands[0] in zeros:
            zeros.add(node.results[0])
    return zeros


def get_enclosing_manual_axes(node: GraphNode) -> set[str]:
    """The axes that the graph's own ``shard_map``s around a node have made manual."""
    regions = (x for x in node.equations[:-1] if get_op_kind(x) is OpKind.SHARD_MAP)
    return {axis for region in regions for axis in region.params["newly_manual_axes"]}


def find_partial_operands(
    node: GraphNode, sum_positions: Sequence[int], axes: Axes
) -> Sequence[int]:
    """The operands that a node can take as terms, given those that are sums; or none."""
    equation = node.equations[-1]
    if not all(map(is_float, node.results)) or _uses_any_axis(node, axes):
        return ()
    # Such rounding is meant for the whole gradient, and would change it by more than a last bit.
    if node.name == "reduce_precision" or node.results[0].dtype.itemsize < 2:
        return ()
    if node.kind is OpKind.ANNOTATION:
        is_passed_on = (
            get_op_kind(equation) in CONTROL_FLOW or name_of(equation) in _SUPPORTED_ANNOTATIONS
        )
        return (0,) if is_passed_on else ()
    if node.name in ("fft", "jdml_unstack", "reduce_window_sum") or _is_linear_gather(node):
        return (0,) if 0 in sum_positions else ()
    if node.name in BILINEAR_PRIMITIVES:  # the smaller factor, such as a count, is summed first
        sum_positions = [max(sum_positions, key=lambda i: node.operands[i].size)]
    elif node.name == "div":
        sum_positions = [i for i in sum_positions if i == 0]
    positions = find_linear_operands(equation, sum_positions)
    if node.name == "convert_element_type" and node.results[0].dtype.itemsize >= 4:
        return positions  # also of a count, which keeps its value
    return positions if all(is_float(node.operands[i]) for i in positions) else ()


def _is_linear_gather(node: GraphNode) -> bool:
    """Each term would get the value for indices outside the array, so that must be 0 or NaN."""
    fill = node.params.get("fill_value")
    return node.kind is OpKind.GATHER and (fill is None or fill == 0 or np.isnan(fill))


def _uses_any_axis(node: GraphNode, axes: Axes) -> bool:
    """Whether a node splits its array along the axes of the terms, or exchanges it over them."""
    params = node.equations[-1].params
    named = set(get_named_axes(node.equations[-1]))
    if name_of(node.equations[-1]) == "pvary":
        named.update(params["axes"])
    elif name_of(node.equations[-1]) == "sharding_constraint":
        named.update(_collect_spec_axes(getattr(params["sharding"], "spec", P(axes))))
    named.update(_collect_spec_axes(node.params.get("spec", P())))  # at the border of a shard_map
    return not named.isdisjoint(axes)


def _collect_spec_axes(spec: P) -> set[str]:
    return {axis for entry in spec for axis in entry_to_axes(entry)}


def is_rewritable(node: GraphNode, axes: Axes) -> bool:
    """Whether the calls, loops and regions around a node can be traced again with terms in them."""
    floats = (get_aval(x) for x in node.equations[-1].outvars if is_float(x.aval))
    if any(x.sharding.mesh.explicit_axes for x in floats):  # whose types prescribe the sums
        return False
    manual: set[str] = set()
    for equation in node.equations:
        kind = get_op_kind(equation)
        if kind is OpKind.SHARD_MAP:
            manual.update(set(axes).intersection(equation.params["newly_manual_axes"]))
        is_own = equation is node.equations[-1]
        if not is_own and kind not in CONTROL_FLOW:  # such as a linear solve
            return False
        # The devices of a shard_map may take different branches, and a jit may have shardings.
        is_decided_locally = bool(manual) and kind in (OpKind.COND, OpKind.WHILE)
        if is_decided_locally or (name_of(equation) == "jit" and not is_plain_call(equation)):
            return False
    return len(manual) in (0, len(axes))


def find_device_varying_arrays(graph: DataflowGraph, axes: Axes) -> set[GraphArray]:
    """The arrays in a ``shard_map`` over these axes that may differ between its devices."""
    own: set[GraphArray] = set()
    nodes = [x for x in graph.nodes if not get_enclosing_manual_axes(x).isdisjoint(axes)]
    for node in graph.nodes:
        if node.params.get("is_argument") and _uses_any_axis(node, axes):
            own.update(node.results)

    def differs(node: GraphNode) -> bool:
        if not is_rewritable(node, axes):
            return True
        if _uses_any_axis(node, axes):  # only a sum over all of the axes is the same everywhere
            is_sum = node.name in ("psum", "psum_invariant")
            is_whole = not node.params.get("axis_index_groups")
            return not (is_sum and is_whole and get_named_axes(node.equations[-1]).issuperset(axes))
        return not own.isdisjoint(node.operands)

    while True:
        size = len(own)
        for node in filter(differs, nodes):
            own.update(node.results)
        if len(own) == size:
            return own
