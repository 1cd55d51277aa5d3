"""Moves a sum over the batch out of a jdml kernel, so that its all-reduce can be deferred.

The gradient of an attention bias that all examples share has an element for each pair of positions.
It is far larger than the table from which a model like T5 builds that bias::

    *grads, d_bias = kernel(q, k, v, bias)                  # before: all-reduces d_bias
    *grads, partials = vmap(kernel)(shards of q, k and v)   # after
    d_bias = partials.sum(0)

The other modules of this package recognize that sum, and reduce the table's gradient instead.
"""

import functools
from typing import Any

import jax
from jax.extend.core import Jaxpr, JaxprEqn

from jdml.compiler.analysis.graph import DataflowGraph
from jdml.tracing.interpret import bind, trace_replacement
from jdml.tracing.primitives import OpKind
from jdml.tracing.walk import get_shape, rewrite_jaxpr


def expose_kernel_sums(jaxpr: Jaxpr, graph: DataflowGraph, num_shards: int) -> Jaxpr:
    """Rewrites the kernels whose batch has ``num_shards`` equal shards, or returns ``jaxpr``."""
    batch_dims: dict[JaxprEqn, int] = {}
    for node in graph.nodes:
        if node.kind is not OpKind.KERNEL or num_shards == 1 or any(node.params["axes"]):
            continue
        query = node.operands[0]
        for dim in range(len(node.params["axes"])):
            is_summed = any(result.shape[dim] == 1 for result in node.results)
            is_batch = graph.get_example_layout(query.dims[dim]) is not None
            if is_summed and is_batch and query.shape[dim] % num_shards == 0:
                batch_dims.setdefault(node.equations[-1], dim)

    def replace(equation: JaxprEqn) -> list[JaxprEqn]:
        if equation not in batch_dims:
            return [equation]
        function = functools.partial(_map_over_shards, equation, batch_dims[equation], num_shards)
        return trace_replacement(function, equation)

    return rewrite_jaxpr(jaxpr, replace) if batch_dims else jaxpr


def _map_over_shards(equation: JaxprEqn, dim: int, num_shards: int, *operands: Any) -> list[Any]:
    in_axes = [None if operand.shape[dim] == 1 else dim for operand in operands]
    shards = list(operands)
    for position, operand in enumerate(operands):
        if in_axes[position] is not None:
            shape = (*operand.shape[:dim], num_shards, -1, *operand.shape[dim + 1 :])
            shards[position] = operand.reshape(shape)
    stacked = jax.vmap(functools.partial(bind, equation), (in_axes,), dim)(shards)
    results = []
    for array, shape in zip(stacked, map(get_shape, equation.outvars), strict=True):
        results.append(array.sum(dim) if shape[dim] == 1 else array.reshape(shape))
    return results
