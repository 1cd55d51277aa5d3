"""Proves calls, loops, branches and regions by their bodies, and builds them anew for a part."""

import collections
import functools
from collections.abc import Sequence
from typing import Any

import jax
from jax.extend import source_info_util
from jax.extend.core import JaxprEqn, Var

from jdml.tracing.batch_splitting.analysis import CannotSplitError, SplitAnalysis
from jdml.tracing.batch_splitting.bodies import BodyFn, BodySlots, solve_slot_forms
from jdml.tracing.batch_splitting.forms import (
    BatchChunk,
    ChunkForm,
    ChunkForms,
    EquationSplit,
    PartialReduction,
    SplitDim,
    get_atoms,
    make_split,
)
from jdml.tracing.dataflow import filter_variables
from jdml.tracing.interpret import bind, bind_with_bodies, evaluate
from jdml.tracing.primitives import OpKind, get_op_kind, is_checkpoint, name_of, params_of
from jdml.tracing.walk import get_bodies, get_scan_counts, get_shape, open_jaxpr


def split_control_flow(
    outer: SplitAnalysis, equation: JaxprEqn, hints: ChunkForms
) -> EquationSplit:
    """The ``enter`` of ``Labels`` for a program that is not differentiated any further."""
    rules = {
        OpKind.SCAN: _split_scan,
        OpKind.WHILE: _split_while,
        OpKind.COND: _split_cond,
        OpKind.SHARD_MAP: _split_shard_map,
    }
    proof = rules.get(get_op_kind(equation), _split_call)(outer, equation, list(hints))

    def in_scope(part: BatchChunk, operands: list[Any]) -> Sequence[Any]:
        names = source_info_util.current_name_stack() + equation.source_info.name_stack
        with source_info_util.set_name_stack(names):
            return proof.run(part, operands)

    return proof._replace(run=in_scope)


def _get_slots(equation: JaxprEqn) -> tuple[list[int], list[int]]:
    """The positions of the operands and of the results."""
    positions = list(range(len(get_atoms(equation))))
    return positions[: len(equation.invars)], positions[len(equation.invars) :]


def _split_call(outer: SplitAnalysis, equation: JaxprEqn, forms: list[ChunkForm]) -> EquationSplit:
    params, body = (
        params_of(equation),
        BodySlots(get_bodies(equation)[0].jaxpr, *_get_slots(equation)),
    )
    if name_of(equation) == "custom_vmap_call":  # a map over workers still needs its rule
        raise CannotSplitError
    if name_of(equation) == "custom_linear_solve":  # of its four bodies, only one runs
        lengths, slots = params["const_lengths"], body.arguments
        own = slots[lengths.matvec + lengths.vecmat :][: lengths.solve]
        body = BodySlots(params["jaxprs"].solve, [*own, *slots[sum(lengths) :]], body.results)
    (function,) = solve_slot_forms(outer, [body], forms, dict(enumerate(equation.invars)))

    def run(part: BatchChunk, operands: list[Any]) -> list[Any]:
        of_part = functools.partial(function, part)
        if not is_checkpoint(equation):
            return of_part(*(operands[slot] for slot in body.arguments))
        again = functools.partial(bind_with_bodies, equation, [of_part])
        if not params.get("differentiated"):
            return again(operands)

        # Only a checkpoint of the backward pass keeps XLA from sharing work with the forward pass.
        def as_backward(new: JaxprEqn, xs: list[Any]) -> list[Any] | None:
            return (
                bind(new, xs, new.params | {"differentiated": True}) if is_checkpoint(new) else None
            )

        return evaluate(jax.make_jaxpr(again)(operands), operands, as_backward)

    return make_split(equation, forms, run)


def _split_cond(outer: SplitAnalysis, equation: JaxprEqn, forms: list[ChunkForm]) -> EquationSplit:
    operands, results = _get_slots(equation)
    forms[0] = None  # all parts take one branch
    branches = [BodySlots(x, operands[1:], results) for x in equation.params["branches"]]
    if equation.params.get("branches_platforms"):  # a plain switch would compile them all
        raise CannotSplitError
    functions = solve_slot_forms(outer, branches, forms, dict(enumerate(equation.invars)))
    return _make_split_from_bodies(equation, forms, functions)


def _split_while(outer: SplitAnalysis, equation: JaxprEqn, forms: list[ChunkForm]) -> EquationSplit:
    params, (operands, results) = equation.params, _get_slots(equation)
    start, end = params["cond_nconsts"], params["cond_nconsts"] + params["body_nconsts"]
    carries, decision = operands[end:], len(operands)
    for carry, result in zip(carries, results, strict=True):
        forms[carry] = forms[carry] or forms[result]
    forms[decision:] = [None]  # all parts run equally long
    if params["cond_jaxpr"].out_avals[0].shape:
        raise CannotSplitError
    wired = [
        BodySlots(params["cond_jaxpr"], operands[:start] + carries, [decision]),
        BodySlots(params["body_jaxpr"], operands[start:], carries),
    ]
    goes_on, body = solve_slot_forms(
        outer, wired, forms, dict(enumerate(equation.invars[:end])), [decision]
    )

    def run(part: BatchChunk, xs: list[Any]) -> list[Any]:
        return jax.lax.while_loop(
            lambda carry: goes_on(part, *xs[:start], *carry)[0],
            lambda carry: body(part, *xs[start:end], *carry),
            xs[end:],
        )

    return make_split(equation, forms[:decision] + forms[end:decision], run)


def _split_scan(outer: SplitAnalysis, equation: JaxprEqn, forms: list[ChunkForm]) -> EquationSplit:
    (operands, results), (start, num_carries) = _get_slots(equation), get_scan_counts(equation)
    carries = operands[start : start + num_carries]
    stacked = operands[start + num_carries :] + results[num_carries:]

    def shift(by: int) -> None:
        for slot in stacked:
            if isinstance(form := forms[slot], SplitDim):
                forms[slot] = form._replace(dim=form.dim + by)

    for slot in stacked:
        if isinstance(rows := forms[slot], SplitDim) and rows.dim == 0:
            return _split_scan_iterations(equation, rows, outer.num_chunks)
    for carry, result in zip(carries, results, strict=False):
        forms[carry] = forms[carry] or forms[result]
    shift(-1)
    body = BodySlots(equation.params["jaxpr"], operands, carries + results[num_carries:])
    functions = solve_slot_forms(outer, [body], forms, dict(enumerate(equation.invars[:start])))
    shift(1)
    for carry, result in zip(carries, results, strict=False):
        forms[result] = forms[carry]
    return _make_split_from_bodies(equation, forms, functions)


def _make_split_from_bodies(
    equation: JaxprEqn, forms: list[ChunkForm], functions: list[BodyFn]
) -> EquationSplit:
    def run(part: BatchChunk, operands: list[Any]) -> list[Any]:
        return bind_with_bodies(equation, [functools.partial(f, part) for f in functions], operands)

    return make_split(equation, forms, run)


def _split_scan_iterations(
    equation: JaxprEqn, split_dim: SplitDim, num_chunks: int
) -> EquationSplit:
    """``jax.lax.map`` and its gradient: the iterations only add to the carries."""
    body, (start, num_carries) = open_jaxpr(equation.params["jaxpr"]), get_scan_counts(equation)
    reads = collections.Counter[Var | None](filter_variables(body.outvars))
    reads.update(filter_variables(x for inner in body.eqns for x in inner.invars))
    additions = [x for x in body.eqns if name_of(x) in ("add", "add_any")]
    carry: Var | None
    for carry, new in zip(body.invars[start:], body.outvars[:num_carries], strict=False):
        while reads[carry] == 1 and carry is not new:
            carry = next(
                (x.outvars[0] for x in additions if carry in filter_variables(x.invars)), None
            )
        if reads[carry] != 1:
            raise CannotSplitError
    sums: list[ChunkForm] = [PartialReduction.SUM] * num_carries
    operands = [*[None] * start, *sums, *[split_dim] * (len(body.invars) - start - num_carries)]
    results = [*sums, *[split_dim] * (len(body.outvars) - num_carries)]
    return make_split(equation, operands + results, length=equation.params["length"] // num_chunks)


def _split_shard_map(
    outer: SplitAnalysis, equation: JaxprEqn, forms: list[ChunkForm]
) -> EquationSplit:
    """A shard has the rows of the whole array, if it holds whole turns of the parts."""
    params, body = equation.params, open_jaxpr(equation.params["jaxpr"])
    for shard, form in zip(get_atoms(body), forms, strict=True):
        if isinstance(form, SplitDim) and get_shape(shard)[form.dim] % (
            form.stride * outer.num_chunks
        ):
            raise CannotSplitError
    (function,) = solve_slot_forms(
        outer, [BodySlots(params["jaxpr"], *_get_slots(equation))], forms, {}
    )

    def run(part: BatchChunk, operands: list[Any]) -> Sequence[Any]:
        return jax.shard_map(
            lambda number, *xs: tuple(function(part._replace(number=number), *xs)),
            mesh=params["mesh"],
            in_specs=(jax.P(), *params["in_specs"]),
            out_specs=tuple(params["out_specs"]),
            axis_names=params["newly_manual_axes"],
            check_vma=params["check_vma"],
        )(part.number, *operands)

    return make_split(equation, forms, run)
