"""Decides which operations can be applied to per-device partial sums before they are reduced.

An all-reduce over the mesh axes ``axes`` can move past an operation that is linear, is the same on
every device, and does not itself use those axes::

    psum(g).T * 2   ==   psum(g.T * 2)
    psum(g) ** 2    !=   psum(g ** 2)

``flow.LinearFlow`` uses these checks to postpone the reduction of gradients. They build on the
table in ``jdml.tracing.linearity``. An unknown primitive counts as nonlinear.

A node's ``equations`` are its enclosing calls and loops, outermost first, followed by the node's
own equation, ``node.equations[-1]``.
"""

import functools
from collections.abc import Callable, Iterable, Sequence

import numpy as np
from jax.extend.core import JaxprEqn
from jax.sharding import PartitionSpec as P

from jdml.compiler.analysis.graph import DataflowGraph, GraphArray, GraphNode
from jdml.compiler.gradient_passes.xla_workarounds.sharding_estimate import Axes
from jdml.sharding.rules import list_spec_axes
from jdml.tracing.components import find_reachable
from jdml.tracing.interpret import is_plain_call
from jdml.tracing.linearity import (
    BILINEAR_PRIMITIVES,
    ZERO_PRESERVING_PRIMITIVES,
    find_linear_operands,
)
from jdml.tracing.primitives import (
    CONTROL_FLOW,
    OpKind,
    get_named_axes,
    get_op_kind,
    get_primitive_name,
)
from jdml.tracing.walk import get_aval, is_float

_SUPPORTED_ANNOTATIONS = (
    "layout_constraint",
    "name",
    "optimization_barrier",
    "pvary",
    "sharding_constraint",
)
"""Annotations that apply to partial sums. Others, like ``device_put``, need the reduced array."""


def find_zero_arrays(graph: DataflowGraph) -> set[GraphArray]:
    """Returns the arrays that are known to be all zeros."""
    zeros = {array for array, value in graph.literals.items() if not np.any(value)}
    for node in graph.nodes:
        if (
            get_primitive_name(node.equations[-1]) in ZERO_PRESERVING_PRIMITIVES
            and node.operands[0] in zeros
        ):
            zeros.add(node.results[0])
    return zeros


def get_enclosing_manual_axes(node: GraphNode) -> set[str]:
    """Returns the axes made manual by the ``shard_map`` calls around a node within its graph."""
    shard_maps = (x for x in node.equations[:-1] if get_op_kind(x) is OpKind.SHARD_MAP)
    return {axis for equation in shard_maps for axis in equation.params["newly_manual_axes"]}


def find_partial_operands(
    node: GraphNode, sum_positions: Sequence[int], axes: Axes
) -> Sequence[int]:
    """Returns the positions of the operands that the node can take as partial sums.

    Args:
      node: The operation.
      sum_positions: The positions of the operands that are available as partial sums.
      axes: The mesh axes of the pending reduction.

    Returns:
      The operands in which the node is jointly linear. All other operands must be reduced first.
      The result is empty if the node cannot operate on partial sums.
    """
    equation = node.equations[-1]
    if not all(map(is_float, node.results)) or _uses_any_axis(node, axes):
        return ()
    # Coarse rounding is meant for the reduced gradient. Rounding each partial sum instead would
    # change more than the last bit.
    if node.name == "reduce_precision" or node.results[0].dtype.itemsize < 2:
        return ()
    if node.kind is OpKind.ANNOTATION:
        is_supported = (
            get_op_kind(equation) in CONTROL_FLOW
            or get_primitive_name(equation) in _SUPPORTED_ANNOTATIONS
        )
        return (0,) if is_supported else ()
    # Only one factor can stay unreduced, so the smaller one, such as a count, is reduced first.
    if node.name in BILINEAR_PRIMITIVES:
        sum_positions = [max(sum_positions, key=lambda i: node.operands[i].size)]
    elif node.name == "div":
        sum_positions = [i for i in sum_positions if i == 0]
    positions = find_linear_operands(equation, sum_positions)
    if node.name == "convert_element_type" and node.results[0].dtype.itemsize >= 4:
        return positions  # The operand may be an integer count, whose value the cast preserves.
    return positions if all(is_float(node.operands[i]) for i in positions) else ()


def _uses_any_axis(node: GraphNode, axes: Axes) -> bool:
    """Checks whether the node shards, varies or communicates over any of the axes."""
    params = node.equations[-1].params
    named = set(get_named_axes(node.equations[-1]))
    if get_primitive_name(node.equations[-1]) == "pvary":
        named.update(params["axes"])
    elif get_primitive_name(node.equations[-1]) == "sharding_constraint":
        named.update(list_spec_axes(getattr(params["sharding"], "spec", P(axes))))
    # A node at the boundary of a shard_map has a spec.
    named.update(list_spec_axes(node.params.get("spec", P())))
    return not named.isdisjoint(axes)


def filter_rewritable(nodes: Iterable[GraphNode], axes: Axes) -> list[GraphNode]:
    """Returns the nodes that, with their enclosing equations, can be retraced with partial sums."""
    # A call has a node for each result, so without caches the time would grow quadratically.
    is_plain = functools.cache(is_plain_call)
    is_rewritable = functools.cache(lambda path: _is_rewritable(path, axes, is_plain))
    return [node for node in nodes if is_rewritable(node.equations)]


def _is_rewritable(
    path: Sequence[JaxprEqn], axes: Axes, is_plain: Callable[[JaxprEqn], bool]
) -> bool:
    floats = (get_aval(x) for x in path[-1].outvars if is_float(x.aval))
    # With Explicit mesh axes, the types dictate where reductions happen.
    if any(x.sharding.mesh.explicit_axes for x in floats):
        return False
    manual: set[str] = set()
    for equation in path:
        kind = get_op_kind(equation)
        if kind is OpKind.SHARD_MAP:
            manual.update(set(axes).intersection(equation.params["newly_manual_axes"]))
        is_innermost = equation is path[-1]
        if not is_innermost and kind not in CONTROL_FLOW:  # For example, a linear solve.
            return False
        # The devices of a shard_map may take different branches, and a jit may have shardings.
        may_diverge = bool(manual) and kind in (OpKind.COND, OpKind.WHILE)
        if may_diverge or (get_primitive_name(equation) == "jit" and not is_plain(equation)):
            return False
    # Either all axes of the reduction must be manual, or none.
    return len(manual) in (0, len(axes))


def find_device_varying_arrays(graph: DataflowGraph, axes: Axes) -> set[GraphArray]:
    """Returns the arrays inside a ``shard_map`` over ``axes`` that may differ between devices."""
    varying: set[GraphArray] = set()
    nodes = [x for x in graph.nodes if not get_enclosing_manual_axes(x).isdisjoint(axes)]
    for node in graph.nodes:
        # Start from the arguments that a shard_map shards over the axes.
        if node.params.get("is_argument") and _uses_any_axis(node, axes):
            varying.update(node.results)
    rewritable = set(map(id, filter_rewritable(nodes, axes)))
    edges = []
    for node in nodes:
        if id(node) not in rewritable:
            varying.update(node.results)
        elif _uses_any_axis(node, axes):
            # Among operations on these axes, only a psum over all of them counts as replicated.
            is_sum = node.name in ("psum", "psum_invariant")
            is_ungrouped_sum = is_sum and not node.params.get("axis_index_groups")
            if not (is_ungrouped_sum and get_named_axes(node.equations[-1]).issuperset(axes)):
                varying.update(node.results)
        else:
            edges.append((node.operands, node.results))
    return find_reachable(varying, edges)
