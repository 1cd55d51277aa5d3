"""Runs a traced step again, with a barrier before each round of its backward pass."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import jax
from jax.extend.core import JaxprEqn, Var

from jdml.sharding.auto.step import UPDATE_SCOPE
from jdml.sharding.programs.overlap import SCHEDULER_ON_GPU
from jdml.tracing.call import trace_call
from jdml.tracing.dataflow import (
    PendingEquations,
    collect_inputs,
    collect_outputs,
    filter_variables,
    find_needed_equations,
)
from jdml.tracing.inlining import InlinedJaxpr
from jdml.tracing.interpret import Environment, bind, is_plain_call, read_values, run_equations
from jdml.tracing.walk import get_dtype, get_name_stack, get_size, is_float
from jdml.train.step.overlap.backward import LARGE, BackwardRounds
from jdml.train.step.overlap.exchanges import ExchangeRounds
from jdml.train.step.program import StepProgram

GRADIENTS_PER_ROUND = 3
"""With workers, a round then has six matmuls for three reduce-scatters and two exchanges."""


def wants_barriers(program: StepProgram, options: Mapping[str, Any]) -> bool:
    """Whether the step exchanges gradients over ``data``, and the scheduler can overlap that."""
    config = program.config
    has_replicas = config.num_workers > 1 or config.mesh.shape.get("data", 1) > 1
    # These sum their gradients over parts of the batch, and exchange them afterwards.
    is_looped = config.accumulate > 1 or config.is_pipeline or config.privacy is not None
    weights_differ = any(jax.tree.leaves(program.layout.flags.params))
    exchanges_otherwise = weights_differ or config.in_backward is not None
    is_scheduled = options.get(SCHEDULER_ON_GPU) is True
    return is_scheduled and has_replicas and not is_looped and not exchanges_otherwise


def with_barriers(unordered: Callable[..., Any], has_workers: bool) -> Callable[..., Any]:
    """The same step, with barriers; it must trace its Optax chain inside ``UPDATE_SCOPE``."""

    def step(*arguments: Any) -> Any:
        traced = trace_call(unordered, *arguments)
        program = InlinedJaxpr(traced.jaxpr, is_plain_call)
        values = program.constants | dict(zip(program.inputs, traced.inputs, strict=True))
        if program.effects:  # prints and callbacks keep their order
            run_equations(program.equations, values)
        else:
            _run_in_rounds(program.equations, values, has_workers)
        return traced.rebuild(read_values(values, program.outputs))

    return step


def _run_in_rounds(equations: Sequence[JaxprEqn], values: Environment, has_workers: bool) -> None:
    chain = [x for x in equations if UPDATE_SCOPE in get_name_stack(x)]
    operands = collect_inputs(chain)
    before = find_needed_equations(equations, operands)
    placed = {*before, *chain}
    if has_workers:
        backward = BackwardRounds(before, operands, GRADIENTS_PER_ROUND)
        rounds = ExchangeRounds(chain, backward.ready, last=len(backward.gates) - 1)
        chain = rounds.equations
        ending = {number: collect_outputs(found) for number, found in rounds.exchanges.items()}
    else:
        backward = BackwardRounds(before, operands, per_round=1)
        ending = _schedule_compiler_reductions(backward, before)
    pending = PendingEquations([*before, *chain, *(x for x in equations if x not in placed)])
    delayed: dict[JaxprEqn, dict[Var, Any]] = {}

    def behind_barrier(equation: JaxprEqn, operands: list[Any]) -> list[Any] | None:
        """Only the gradients wait, so that the cotangents' matmuls can run beside an exchange."""
        if (own := delayed.get(equation)) is None:
            return None
        pairs = zip(equation.invars, operands, strict=True)
        return bind(equation, [own.get(x, y) if isinstance(x, Var) else y for x, y in pairs])

    for previous, gates in enumerate(backward.gates[1:]):
        if ended := ending.get(previous):
            run_equations(pending.take([*ended, *gates.values()]), values, behind_barrier)
            held = read_values(values, ended), read_values(values, gates.values())
            passed, cotangents = jax.lax.optimization_barrier(held)
            # XLA drops an operand of a barrier unless the program goes on with its result.
            values.update(zip(ended, passed, strict=True))
            for (equation, gate), cotangent in zip(gates.items(), cotangents, strict=True):
                delayed[equation] = {gate: cotangent}
    run_equations(pending.remaining(), values, behind_barrier)


def _schedule_compiler_reductions(
    backward: BackwardRounds, before: list[JaxprEqn]
) -> dict[int, list[Var]]:
    """The gradients by the round in which XLA's own collectives shall sum them."""
    makers = {x: equation for equation in before for x in equation.outvars}
    ending: dict[int, list[Var]] = {}
    for gradient, number in backward.ready.items():
        if get_size(gradient) >= LARGE:
            ending.setdefault(number + 1, []).append(_find_narrowest_source(gradient, makers))
    return ending


def _find_narrowest_source(gradient: Var, producers: dict[Var, JaxprEqn]) -> Var:
    """A gradient in its 16 bits, if it has them, because a barrier stores what passes it."""
    narrowest = x = gradient
    while x in producers and len(operands := filter_variables(producers[x].invars)) == 1:
        (x,) = operands
        if get_size(x) != get_size(gradient) or not is_float(x.aval):
            break
        if get_dtype(x).itemsize < get_dtype(narrowest).itemsize:
            narrowest = x
    return narrowest
