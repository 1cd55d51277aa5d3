"""Rules for computing calls, loops, branches and ``shard_map`` in chunks of the batch.

Each rule splits the equation's bodies, and rebuilds the equation around them for one chunk::

    scan(layer, x, weights)                  # Before
    scan(layer_on_chunk, x[k::n], weights)   # After, for chunk k of n

The chunks together give the original results. If a body needs the full batch, the rule raises
``CannotSplitError``, and the entire equation runs on full arrays.

In all rules, ``forms`` lists the form of each operand and then of each result. A slot is an index
into that list. Body arguments and results that must have the same form share a slot.
"""

import collections
import functools
from collections.abc import Callable, Sequence
from typing import Any

import jax
from jax.extend import source_info_util
from jax.extend.core import Jaxpr, JaxprEqn, Var

from jdml.compiler.analysis.batch_splitting.analysis import CannotSplitError, SplitAnalysis
from jdml.compiler.analysis.batch_splitting.bodies import BodyFn, BodySlots, solve_slot_forms
from jdml.compiler.analysis.batch_splitting.forms import (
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
from jdml.tracing.interpret import bind, bind_with_bodies, evaluate, rebuild_shard_map
from jdml.tracing.primitives import (
    OpKind,
    get_equation_params,
    get_op_kind,
    get_primitive_name,
    is_checkpoint,
)
from jdml.tracing.walk import (
    get_bodies,
    get_dtype,
    get_scan_counts,
    get_shape,
    is_in_package,
    replace_equations,
    walk_equations,
)


def split_control_flow(
    outer: SplitAnalysis, equation: JaxprEqn, hints: ChunkForms
) -> EquationSplit:
    """Splits an equation with nested jaxprs, in a program that will not be differentiated again.

    Pass this as ``split_bodies`` to ``SplitAnalysis``. It drops custom derivative rules.

    Args:
      outer: The analysis of the jaxpr that contains the equation.
      equation: A call, loop, branch or ``shard_map``.
      hints: The forms known so far for its operands and results.
    """
    rules: dict[OpKind, Callable[..., EquationSplit]] = {
        OpKind.SCAN: split_scan,
        OpKind.WHILE: _split_while,
        OpKind.COND: _split_cond,
        OpKind.SHARD_MAP: _split_shard_map,
    }
    rule = rules.get(get_op_kind(equation), split_call)
    if get_primitive_name(equation) == "remat2":
        rule = _split_checkpoint
    split = rule(outer, equation, list(hints))

    def run_in_scope(chunk: BatchChunk, operands: list[Any]) -> Sequence[Any]:
        names = source_info_util.current_name_stack() + equation.source_info.name_stack
        with source_info_util.set_name_stack(names):
            return split.run(chunk, operands)

    return split._replace(run=run_in_scope)


def _split_checkpoint(
    outer: SplitAnalysis, equation: JaxprEqn, forms: list[ChunkForm]
) -> EquationSplit:
    """Returns one split for the checkpoints that share a body, as those of equal layers do."""
    key = *equation.params.items(), *forms
    if key in outer.shared_splits:
        return outer.shared_splits[key]
    split = split_call(outer, equation, forms)
    # The split of a gather or a scatter may depend on the values of the checkpoint's operands.
    kinds = map(get_op_kind, walk_equations(equation.params["jaxpr"]))
    if {OpKind.GATHER, OpKind.SCATTER}.isdisjoint(kinds):
        outer.shared_splits[key] = split
    return split


def _get_slots(equation: JaxprEqn) -> tuple[list[int], list[int]]:
    """Returns the slots of the operands and the slots of the results."""
    positions = list(range(len(get_atoms(equation))))
    return positions[: len(equation.invars)], positions[len(equation.invars) :]


def _get_body_with_lines(call: JaxprEqn) -> Jaxpr:
    """Returns a call's body. That of a function such as ``jnp.var`` gets the line of the call."""
    body = get_bodies(call)[0].jaxpr
    file = body.debug_info.func_filename or ""
    if get_primitive_name(call) != "jit" or not is_in_package(file, "jax"):
        return body
    equations = []
    for equation in body.eqns:
        source = equation.source_info.replace(traceback=call.source_info.traceback)
        equations.append(equation.replace(source_info=source))
    return replace_equations(body, equations)


def split_call(
    outer: SplitAnalysis,
    equation: JaxprEqn,
    forms: list[ChunkForm],
    solve: Callable[..., list[BodyFn]] = solve_slot_forms,
) -> EquationSplit:
    """Splits a call with ``solve``. A checkpoint is rebuilt, and other calls are inlined."""
    params = get_equation_params(equation)
    body = BodySlots(_get_body_with_lines(equation), *_get_slots(equation))
    # Inlining would lose the custom rule, which a later vmap over the workers needs.
    if get_primitive_name(equation) == "custom_vmap_call":
        raise CannotSplitError
    if get_primitive_name(equation) == "custom_linear_solve":
        # Of its four bodies, only `solve` runs.
        lengths, slots = params["const_lengths"], body.arguments
        solve_constants = slots[lengths.matvec + lengths.vecmat :][: lengths.solve]
        body = BodySlots(
            params["jaxprs"].solve, [*solve_constants, *slots[sum(lengths) :]], body.results
        )
    (function,) = solve(outer, [body], forms, dict(enumerate(equation.invars)))
    chunk_fns: dict[int, Callable[..., list[Any]]] = {}

    def run(chunk: BatchChunk, operands: list[Any]) -> list[Any]:
        # JAX traces a checkpoint only once if it gets the same function.
        chunk_fn = chunk_fns.setdefault(id(chunk), functools.partial(function, chunk))
        if not is_checkpoint(equation):
            return chunk_fn(*(operands[slot] for slot in body.arguments))
        checkpointed = functools.partial(bind_with_bodies, equation, [chunk_fn])
        if not params.get("differentiated"):
            return checkpointed(operands)

        # Restore the `differentiated` flag. Without it, XLA could merge the recomputation with the
        # forward pass.
        def mark_differentiated(new: JaxprEqn, xs: list[Any]) -> list[Any] | None:
            return (
                bind(new, xs, new.params | {"differentiated": True}) if is_checkpoint(new) else None
            )

        return evaluate(jax.make_jaxpr(checkpointed)(operands), operands, mark_differentiated)

    return make_split(equation, forms, run)


def _split_cond(outer: SplitAnalysis, equation: JaxprEqn, forms: list[ChunkForm]) -> EquationSplit:
    operands, results = _get_slots(equation)
    forms[0] = None  # All chunks must take the same branch.
    branches = [BodySlots(x, operands[1:], results) for x in equation.params["branches"]]
    # Rebuilding a platform-dependent cond as a plain switch would compile every branch.
    if equation.params.get("branches_platforms"):
        raise CannotSplitError
    functions = solve_slot_forms(outer, branches, forms, dict(enumerate(equation.invars)))
    return _make_split_from_bodies(equation, forms, functions)


def _split_while(outer: SplitAnalysis, equation: JaxprEqn, forms: list[ChunkForm]) -> EquationSplit:
    """Splits a while loop whose condition is a scalar that is the same for all chunks."""
    params = equation.params
    operands, results = _get_slots(equation)
    # The operands are the condition's constants [:start], the body's constants [start:end], and the
    # carries [end:].
    start, end = params["cond_nconsts"], params["cond_nconsts"] + params["body_nconsts"]
    carries, predicate = operands[end:], len(operands)
    for carry, result in zip(carries, results, strict=True):
        forms[carry] = forms[carry] or forms[result]
    # The results share the slots of the carries. One more slot holds the predicate, which stays
    # unsplit so that all chunks run the same number of iterations.
    forms[predicate:] = [None]
    if params["cond_jaxpr"].out_avals[0].shape:
        raise CannotSplitError
    bodies = [
        BodySlots(params["cond_jaxpr"], operands[:start] + carries, [predicate]),
        BodySlots(params["body_jaxpr"], operands[start:], carries),
    ]
    condition, body = solve_slot_forms(
        outer, bodies, forms, dict(enumerate(equation.invars[:end])), [predicate]
    )

    def run(chunk: BatchChunk, xs: list[Any]) -> list[Any]:
        return jax.lax.while_loop(
            lambda carry: condition(chunk, *xs[:start], *carry)[0],
            lambda carry: body(chunk, *xs[start:end], *carry),
            xs[end:],
        )

    # Drop the predicate's slot, and give the results the forms of the carries.
    return make_split(equation, forms[:predicate] + forms[end:predicate], run)


def split_scan(
    outer: SplitAnalysis,
    equation: JaxprEqn,
    forms: list[ChunkForm],
    solve: Callable[..., list[BodyFn]] = solve_slot_forms,
) -> EquationSplit:
    """Splits a scan's body with ``solve``, or its iterations if it scans over the split dim."""
    operands, results = _get_slots(equation)
    num_constants, num_carries = get_scan_counts(equation)
    carries = operands[num_constants : num_constants + num_carries]
    stacked = operands[num_constants + num_carries :] + results[num_carries:]

    def shift_split_dims(by: int) -> None:
        for slot in stacked:
            if isinstance(form := forms[slot], SplitDim):
                forms[slot] = form._replace(dim=form.dim + by)

    for slot in stacked:
        if isinstance(split_dim := forms[slot], SplitDim) and split_dim.dim == 0:
            return _split_scan_iterations(equation, split_dim, outer.num_chunks)
    for carry, result in zip(carries, results, strict=False):
        forms[carry] = forms[carry] or forms[result]
    # Inside the body, stacked arrays lack their leading dim.
    shift_split_dims(-1)
    body = BodySlots(equation.params["jaxpr"], operands, carries + results[num_carries:])
    functions = solve(outer, [body], forms, dict(enumerate(equation.invars[:num_constants])))
    shift_split_dims(1)
    for carry, result in zip(carries, results, strict=False):
        forms[result] = forms[carry]
    return _make_split_from_bodies(equation, forms, functions)


def _make_split_from_bodies(
    equation: JaxprEqn, forms: list[ChunkForm], functions: list[BodyFn]
) -> EquationSplit:
    def run(chunk: BatchChunk, operands: list[Any]) -> list[Any]:
        return bind_with_bodies(
            equation, [functools.partial(f, chunk) for f in functions], operands
        )

    return make_split(equation, forms, run)


def only_adds_to_carries(scan: JaxprEqn) -> bool:
    """Checks whether the body of a scan does nothing with its carries except add to them."""
    body = scan.params["jaxpr"]
    num_constants, num_carries = get_scan_counts(scan)
    reads = collections.Counter[Var | None](filter_variables(body.outvars))
    reads.update(filter_variables(x for inner in body.eqns for x in inner.invars))
    additions = list(filter(_keeps_sum, body.eqns))
    carry: Var | None
    for carry, next_carry in zip(
        body.invars[num_constants:], body.outvars[:num_carries], strict=False
    ):
        # Follow the carry through a chain of additions, each of which must be its only use.
        while reads[carry] == 1 and carry is not next_carry:
            carry = next(
                (x.outvars[0] for x in additions if carry in filter_variables(x.invars)), None
            )
        # A use other than an addition has set `carry` to None, which has no reads.
        if reads[carry] != 1:
            return False
    return True


def _keeps_sum(equation: JaxprEqn) -> bool:
    """Checks for an addition, or the conversion of a weakly typed carry such as ``0.0``."""
    name = get_primitive_name(equation)
    if name == "convert_element_type":
        return get_dtype(equation.invars[0]) == get_dtype(equation.outvars[0])
    return name in ("add", "add_any")


def _split_scan_iterations(
    equation: JaxprEqn, split_dim: SplitDim, num_chunks: int
) -> EquationSplit:
    """Splits a scan over the examples, such as ``jax.lax.map`` or its gradient.

    Each chunk runs a subset of the iterations. This is valid only if the body only adds to its
    carries, so that each chunk yields a partial sum.
    """
    if not only_adds_to_carries(equation):
        raise CannotSplitError
    body = equation.params["jaxpr"]
    num_constants, num_carries = get_scan_counts(equation)
    sums: list[ChunkForm] = [PartialReduction.SUM] * num_carries
    operands = [
        *[None] * num_constants,
        *sums,
        *[split_dim] * (len(body.invars) - num_constants - num_carries),
    ]
    results = [*sums, *[split_dim] * (len(body.outvars) - num_carries)]
    return make_split(equation, operands + results, length=equation.params["length"] // num_chunks)


def _split_shard_map(
    outer: SplitAnalysis, equation: JaxprEqn, forms: list[ChunkForm]
) -> EquationSplit:
    """Splits the body of a ``shard_map``.

    Chunks are interleaved with the period ``stride * num_chunks``. If that divides the size of a
    shard, splitting each shard is equivalent to splitting the global array.
    """
    params, body = equation.params, equation.params["jaxpr"]
    for shard, form in zip(get_atoms(body), forms, strict=True):
        if isinstance(form, SplitDim) and get_shape(shard)[form.dim] % (
            form.stride * outer.num_chunks
        ):
            raise CannotSplitError
    (function,) = solve_slot_forms(
        outer, [BodySlots(params["jaxpr"], *_get_slots(equation))], forms, {}
    )

    def run(chunk: BatchChunk, operands: list[Any]) -> Sequence[Any]:
        def on_device(number: Any, *shards: Any) -> tuple[Any, ...]:
            return tuple(function(chunk._replace(number=number), *shards))

        specs = (jax.P(), *params["in_specs"]), tuple(params["out_specs"])
        return rebuild_shard_map(equation, on_device, *specs)(chunk.number, *operands)

    return make_split(equation, forms, run)
