"""Evaluates operations on stacked arrays for a single layer.

Most operations between a scan and the gradient exchange treat each layer separately. They can run
on one layer's slice, which keeps its layer dim with size 1, so that their specs and dims still
apply::

    before: y[L, m, n] = transpose(4 * x[L, n, m])
    after:  y[1, m, n] = transpose(4 * x[1, n, m])

The result of any other operation is an input, which the caller computes as a whole.
"""

from collections.abc import Container, Mapping, Sequence
from itertools import compress
from typing import Any, NamedTuple

import jax
from jax.extend.core import JaxprEqn, Var
from jax.interpreters.partial_eval import dce_jaxpr

from jdml.tracing.dataflow import collect_inputs, collect_outputs, find_needed_equations
from jdml.tracing.dim_links import get_links_by_dim
from jdml.tracing.dim_rules import LinkKind
from jdml.tracing.inlining import InlinedJaxpr
from jdml.tracing.interpret import (
    Environment,
    bind,
    evaluate,
    is_plain_call,
    read_values,
    rebuild_shard_map,
    run_equations,
    use_source_info,
)
from jdml.tracing.primitives import OpKind, get_op_kind, get_primitive_name
from jdml.tracing.scopes import LAYER_EXCHANGE_SCOPE
from jdml.tracing.walk import get_name_stack, get_scan_counts

OperandDims = list[int | None]
"""The layer dim of each operand, or None for an operand that all layers share."""

_SLICED_PRIMITIVES = ("broadcast_in_dim", "reduce_sum", "reshape", "squeeze", "transpose")
"""The primitives that can run on one layer, besides the elementwise ones."""

_SHAPE_PARAMS = {"broadcast_in_dim": "shape", "reshape": "new_sizes"}


def is_layer_exchange(equation: JaxprEqn) -> bool:
    """Checks for the loop in which a codec exchanges stacked gradients layer by layer."""
    is_scan = get_op_kind(equation) is OpKind.SCAN
    return is_scan and LAYER_EXCHANGE_SCOPE in get_name_stack(equation)


def without_results(equation: JaxprEqn, dropped: Container[Var]) -> JaxprEqn:
    """Returns an equation that does not define these variables; a ``shard_map`` also shrinks."""
    is_kept = [result not in dropped for result in equation.outvars]
    if all(is_kept):
        return equation
    if get_op_kind(equation) is not OpKind.SHARD_MAP:
        results = [Var(x.aval) if x in dropped else x for x in equation.outvars]
        return equation.replace(outvars=results)
    params = dict(equation.params)
    params["jaxpr"], is_read = dce_jaxpr(params["jaxpr"], is_kept)
    params["in_specs"] = tuple(compress(params["in_specs"], is_read))
    params["out_specs"] = tuple(compress(params["out_specs"], is_kept))
    operands = list(compress(equation.invars, is_read))
    results = list(compress(equation.outvars, is_kept))
    return equation.replace(invars=operands, outvars=results, params=params)


class _SlicedEquation(NamedTuple):
    equation: JaxprEqn
    operand_dims: OperandDims


class LayerSlice:
    """The equations that compute one layer of the ``wanted`` arrays.

    Args:
      equations: A flat program.
      wanted: Some of its variables, with their layer dims.

    Attributes:
      sliced_inputs: The variables of which the equations read one layer, with their layer dims.
      whole_inputs: The variables that they read as a whole.
    """

    def __init__(self, equations: Sequence[JaxprEqn], wanted: Mapping[Var, int]) -> None:
        self._dims = dict(wanted)
        self._steps: list[_SlicedEquation] = []
        self.whole_inputs: list[Var] = []
        for equation in reversed(equations):
            others = [result for result in equation.outvars if result not in self._dims]
            if len(others) == len(equation.outvars):
                continue
            if not others or get_op_kind(equation) is OpKind.SHARD_MAP:
                self._add(without_results(equation, others))
        self._steps.reverse()
        computed = set(collect_outputs(step.equation for step in self._steps))
        self.sliced_inputs = {x: dim for x, dim in self._dims.items() if x not in computed}

    def _add(self, equation: JaxprEqn) -> None:
        operand_dims = _find_operand_dims(equation, [self._dims[x] for x in equation.outvars])
        if operand_dims is None:
            return
        pairs = zip(equation.invars, operand_dims, strict=True)
        operands = [(x, dim) for x, dim in pairs if isinstance(x, Var)]
        if any(dim is not None and self._dims.get(x, dim) != dim for x, dim in operands):
            return  # Another equation has its layers in another dim of this operand.
        self._steps.append(_SlicedEquation(equation, operand_dims))
        self._dims.update((x, dim) for x, dim in operands if dim is not None)
        self.whole_inputs += [x for x, dim in operands if dim is None]

    def run(self, slices: Environment, wholes: Environment, index: jax.Array) -> Environment:
        """Adds the results for the layer ``index`` to ``slices``, and returns that."""
        for equation, operand_dims in self._steps:
            operands = []
            for operand, dim in zip(equation.invars, operand_dims, strict=True):
                operands += read_values(wholes if dim is None else slices, [operand])
            result_dims = [self._dims[x] for x in equation.outvars]
            results = _run_on_layer(equation, operands, result_dims, index)
            slices.update(zip(equation.outvars, results, strict=True))
        return slices


def _find_operand_dims(equation: JaxprEqn, result_dims: list[int]) -> OperandDims | None:
    """Returns None unless the operation is known to treat each layer separately."""
    kind, name = get_op_kind(equation), get_primitive_name(equation)
    if kind is OpKind.SHARD_MAP:
        return _RegionSlice(equation, result_dims).operand_dims
    if is_layer_exchange(equation):
        num_constants, _ = get_scan_counts(equation)
        return [None if i < num_constants else 0 for i in range(len(equation.invars))]
    if len(result_dims) != 1 or not equation.invars:
        return None
    if name in ("sharding_constraint", "pvary", "optimization_barrier"):
        return [*result_dims]
    if kind is not OpKind.ELEMENTWISE and name not in _SLICED_PRIMITIVES:
        return None
    link = get_links_by_dim(equation, -1).get(result_dims[0])
    return list(link.dims[:-1]) if link and link.kind is LinkKind.ALIGNED else None


def _run_on_layer(
    equation: JaxprEqn, operands: list[Any], result_dims: list[int], index: jax.Array
) -> list[Any]:
    if get_op_kind(equation) is OpKind.SHARD_MAP:
        return _RegionSlice(equation, result_dims).run(operands, index)
    if is_layer_exchange(equation):
        num_constants, _ = get_scan_counts(equation)
        rows = [jax.lax.squeeze(x, (0,)) for x in operands[num_constants:]]
        with use_source_info(equation):
            results = evaluate(equation.params["jaxpr"], [*operands[:num_constants], *rows])
        return [jax.lax.expand_dims(x, (0,)) for x in results]
    if param := _SHAPE_PARAMS.get(get_primitive_name(equation)):
        shape = list(equation.params[param])
        shape[result_dims[0]] = 1
        return bind(equation, operands, equation.params | {param: tuple(shape)})
    return bind(equation, operands)


class _RegionSlice:
    """One layer of a ``shard_map`` whose layer dims are not sharded."""

    def __init__(self, region: JaxprEqn, result_dims: list[int]) -> None:
        self._region = region
        self._body = body = InlinedJaxpr(region.params["jaxpr"], is_plain_call)
        self._slice = LayerSlice(body.equations, dict(zip(body.outputs, result_dims, strict=True)))
        sliced = self._slice.sliced_inputs
        # These arrays, such as the layers' random keys, are computed as a whole inside the region.
        wholes = [*self._slice.whole_inputs, *(x for x in sliced if x not in body.inputs)]
        self._for_wholes = find_needed_equations(body.equations, wholes)
        whole_inputs = set(collect_inputs(self._for_wholes, wholes))
        self._input_dims = [None if x in whole_inputs else sliced.get(x) for x in body.inputs]
        specs = (*region.params["in_specs"], *region.params["out_specs"])
        pairs = zip(specs, [*self._input_dims, *result_dims], strict=True)
        shards_layers = any(dim is not None and any(spec[dim : dim + 1]) for spec, dim in pairs)
        self.operand_dims = None if shards_layers else self._input_dims

    def run(self, operands: list[Any], index: jax.Array) -> list[Any]:
        params = self._region.params
        specs = (jax.P(), *params["in_specs"]), list(params["out_specs"])
        return rebuild_shard_map(self._region, self._run_on_device, *specs)(index, *operands)

    def _run_on_device(self, index: jax.Array, *operands: Any) -> list[Any]:
        slices: Environment = {}
        wholes = dict(self._body.constants)
        for variable, dim, operand in zip(
            self._body.inputs, self._input_dims, operands, strict=True
        ):
            (wholes if dim is None else slices)[variable] = operand
        run_equations(self._for_wholes, wholes)
        for variable, dim in self._slice.sliced_inputs.items():
            if variable not in slices:
                slices[variable] = jax.lax.dynamic_slice_in_dim(wholes[variable], index, 1, dim)
        return read_values(self._slice.run(slices, wholes, index), self._body.outputs)
