"""Proves calls, loops, branches and regions by their bodies, and builds them anew for a part."""

import collections
import functools
from collections.abc import Sequence
from typing import Any

import jax
from jax.extend import source_info_util
from jax.extend.core import JaxprEqn, Var

from jdml.tracing.flow import variables
from jdml.tracing.interpret import bind, bind_with_bodies, evaluate
from jdml.tracing.primitives import Kind, is_checkpoint, kind_of, name_of, params_of
from jdml.tracing.rows.bodies import Function, Wired, settle
from jdml.tracing.rows.forms import (
    PartForm,
    PartForms,
    Partial,
    Proof,
    RowPart,
    Rows,
    atoms_of,
    proof_of,
)
from jdml.tracing.rows.labels import Labels, Unproved
from jdml.tracing.walk import bodies, open_jaxpr, scan_counts, shape_of


def prove_bodies(outer: Labels, equation: JaxprEqn, hints: PartForms) -> Proof:
    """The ``enter`` of ``Labels`` for a program that is not differentiated any further."""
    rules = {Kind.SCAN: _scan, Kind.WHILE: _while, Kind.COND: _cond, Kind.REGION: _region}
    proof = rules.get(kind_of(equation), _call)(outer, equation, list(hints))

    def in_scope(part: RowPart, operands: list[Any]) -> Sequence[Any]:
        names = source_info_util.current_name_stack() + equation.source_info.name_stack
        with source_info_util.set_name_stack(names):
            return proof.run(part, operands)

    return proof._replace(run=in_scope)


def _slots(equation: JaxprEqn) -> tuple[list[int], list[int]]:
    """The positions of the operands and of the results."""
    positions = list(range(len(atoms_of(equation))))
    return positions[: len(equation.invars)], positions[len(equation.invars) :]


def _call(outer: Labels, equation: JaxprEqn, forms: list[PartForm]) -> Proof:
    params, body = params_of(equation), Wired(bodies(equation)[0].jaxpr, *_slots(equation))
    if name_of(equation) == "custom_vmap_call":  # a map over workers still needs its rule
        raise Unproved
    if name_of(equation) == "custom_linear_solve":  # of its four bodies, only one runs
        lengths, slots = params["const_lengths"], body.arguments
        own = slots[lengths.matvec + lengths.vecmat :][: lengths.solve]
        body = Wired(params["jaxprs"].solve, [*own, *slots[sum(lengths) :]], body.results)
    (function,) = settle(outer, [body], forms, dict(enumerate(equation.invars)))

    def run(part: RowPart, operands: list[Any]) -> list[Any]:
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

    return proof_of(equation, forms, run)


def _cond(outer: Labels, equation: JaxprEqn, forms: list[PartForm]) -> Proof:
    operands, results = _slots(equation)
    forms[0] = None  # all parts take one branch
    branches = [Wired(x, operands[1:], results) for x in equation.params["branches"]]
    if equation.params.get("branches_platforms"):  # a plain switch would compile them all
        raise Unproved
    functions = settle(outer, branches, forms, dict(enumerate(equation.invars)))
    return _by_bodies(equation, forms, functions)


def _while(outer: Labels, equation: JaxprEqn, forms: list[PartForm]) -> Proof:
    params, (operands, results) = equation.params, _slots(equation)
    start, end = params["cond_nconsts"], params["cond_nconsts"] + params["body_nconsts"]
    carries, decision = operands[end:], len(operands)
    for carry, result in zip(carries, results, strict=True):
        forms[carry] = forms[carry] or forms[result]
    forms[decision:] = [None]  # all parts run equally long
    if params["cond_jaxpr"].out_avals[0].shape:
        raise Unproved
    wired = [
        Wired(params["cond_jaxpr"], operands[:start] + carries, [decision]),
        Wired(params["body_jaxpr"], operands[start:], carries),
    ]
    goes_on, body = settle(outer, wired, forms, dict(enumerate(equation.invars[:end])), [decision])

    def run(part: RowPart, xs: list[Any]) -> list[Any]:
        return jax.lax.while_loop(
            lambda carry: goes_on(part, *xs[:start], *carry)[0],
            lambda carry: body(part, *xs[start:end], *carry),
            xs[end:],
        )

    return proof_of(equation, forms[:decision] + forms[end:decision], run)


def _scan(outer: Labels, equation: JaxprEqn, forms: list[PartForm]) -> Proof:
    (operands, results), (start, num_carries) = _slots(equation), scan_counts(equation)
    carries = operands[start : start + num_carries]
    stacked = operands[start + num_carries :] + results[num_carries:]

    def shift(by: int) -> None:
        for slot in stacked:
            if isinstance(form := forms[slot], Rows):
                forms[slot] = form._replace(dim=form.dim + by)

    for slot in stacked:
        if isinstance(rows := forms[slot], Rows) and rows.dim == 0:
            return _scan_over_rows(equation, rows, outer.count)
    for carry, result in zip(carries, results, strict=False):
        forms[carry] = forms[carry] or forms[result]
    shift(-1)
    body = Wired(equation.params["jaxpr"], operands, carries + results[num_carries:])
    functions = settle(outer, [body], forms, dict(enumerate(equation.invars[:start])))
    shift(1)
    for carry, result in zip(carries, results, strict=False):
        forms[result] = forms[carry]
    return _by_bodies(equation, forms, functions)


def _by_bodies(equation: JaxprEqn, forms: list[PartForm], functions: list[Function]) -> Proof:
    def run(part: RowPart, operands: list[Any]) -> list[Any]:
        return bind_with_bodies(equation, [functools.partial(f, part) for f in functions], operands)

    return proof_of(equation, forms, run)


def _scan_over_rows(equation: JaxprEqn, rows: Rows, count: int) -> Proof:
    """``jax.lax.map`` and its gradient: the iterations only add to the carries."""
    body, (start, num_carries) = open_jaxpr(equation.params["jaxpr"]), scan_counts(equation)
    reads = collections.Counter[Var | None](variables(body.outvars))
    reads.update(variables(x for inner in body.eqns for x in inner.invars))
    additions = [x for x in body.eqns if name_of(x) in ("add", "add_any")]
    carry: Var | None
    for carry, new in zip(body.invars[start:], body.outvars[:num_carries], strict=False):
        while reads[carry] == 1 and carry is not new:
            carry = next((x.outvars[0] for x in additions if carry in variables(x.invars)), None)
        if reads[carry] != 1:
            raise Unproved
    sums: list[PartForm] = [Partial.SUM] * num_carries
    operands = [*[None] * start, *sums, *[rows] * (len(body.invars) - start - num_carries)]
    results = [*sums, *[rows] * (len(body.outvars) - num_carries)]
    return proof_of(equation, operands + results, length=equation.params["length"] // count)


def _region(outer: Labels, equation: JaxprEqn, forms: list[PartForm]) -> Proof:
    """A shard has the rows of the whole array, if it holds whole turns of the parts."""
    params, body = equation.params, open_jaxpr(equation.params["jaxpr"])
    for shard, form in zip(atoms_of(body), forms, strict=True):
        if isinstance(form, Rows) and shape_of(shard)[form.dim] % (form.stride * outer.count):
            raise Unproved
    (function,) = settle(outer, [Wired(params["jaxpr"], *_slots(equation))], forms, {})

    def run(part: RowPart, operands: list[Any]) -> Sequence[Any]:
        return jax.shard_map(
            lambda number, *xs: tuple(function(part._replace(number=number), *xs)),
            mesh=params["mesh"],
            in_specs=(jax.P(), *params["in_specs"]),
            out_specs=tuple(params["out_specs"]),
            axis_names=params["newly_manual_axes"],
            check_vma=params["check_vma"],
        )(part.number, *operands)

    return proof_of(equation, forms, run)
