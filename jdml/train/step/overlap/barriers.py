"""Inserts optimization barriers so that gradient collectives overlap with the backward pass.

XLA's GPU scheduler would otherwise run all these collectives at the end of the step. ``JittedStep``
wraps the step in ``with_barriers``, which traces it and replays the jaxpr in *rounds* that each
compute a few gradients. The collectives for round n's gradients run during round n + 1, and a
barrier keeps round n + 2 from starting before they finish. The values do not change. The package's
docstring has an example.

If the step has *workers*, the collectives are explicit in the Optax chain. Otherwise XLA inserts
them, so the barriers are applied to the reduced gradients.
"""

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
    """Checks whether the step reduces gradients over replicas in a way that XLA can overlap."""
    config = program.config
    has_replicas = config.num_workers > 1 or config.mesh.shape.get("data", 1) > 1
    # These steps accumulate gradients in a loop, and exchange them only afterwards.
    is_looped = config.accumulate > 1 or config.is_pipeline or config.privacy is not None
    weights_differ = any(jax.tree.leaves(program.layout.flags.params))
    exchanges_otherwise = weights_differ or config.in_backward is not None
    is_scheduled = options.get(SCHEDULER_ON_GPU) is True
    return is_scheduled and has_replicas and not is_looped and not exchanges_otherwise


def with_barriers(unordered: Callable[..., Any], has_workers: bool) -> Callable[..., Any]:
    """Returns an equivalent step with barriers. The Optax chain must be in ``UPDATE_SCOPE``."""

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
    """Evaluates the equations into ``values``, with a barrier between consecutive rounds.

    Each barrier ties together two groups of arrays. The *due* arrays are the results of the
    collectives that must finish in the previous round. The *gates* are one operand of each
    equation that computes a large gradient in the next round. Only those equations read the gates
    through the barrier, so only they wait for the collectives.
    """
    chain = [x for x in equations if UPDATE_SCOPE in get_name_stack(x)]
    operands = collect_inputs(chain)
    before_chain = find_needed_equations(equations, operands)
    placed = {*before_chain, *chain}
    if has_workers:
        backward = BackwardRounds(before_chain, operands, GRADIENTS_PER_ROUND)
        rounds = ExchangeRounds(chain, backward.ready, last=len(backward.gates) - 1)
        chain = rounds.equations
        due_by_round = {
            index: collect_outputs(collectives) for index, collectives in rounds.exchanges.items()
        }
    else:
        backward = BackwardRounds(before_chain, operands, per_round=1)
        due_by_round = _schedule_compiler_reductions(backward, before_chain)
    pending = PendingEquations([*before_chain, *chain, *(x for x in equations if x not in placed)])
    # Maps a gradient's equation to {its gate: the gate's value after the barrier}.
    delayed: dict[JaxprEqn, dict[Var, Any]] = {}

    def behind_barrier(equation: JaxprEqn, operands: list[Any]) -> list[Any] | None:
        """Evaluates a gradient's matmul with its delayed operand; returns None for the rest.

        Only weight gradients wait, so matmuls for activation cotangents can overlap a collective.
        """
        if (replacements := delayed.get(equation)) is None:
            return None
        pairs = zip(equation.invars, operands, strict=True)
        return bind(
            equation, [replacements.get(x, y) if isinstance(x, Var) else y for x, y in pairs]
        )

    for previous, gates in enumerate(backward.gates[1:]):
        if due := due_by_round.get(previous):
            run_equations(pending.take([*due, *gates.values()]), values, behind_barrier)
            barrier_inputs = read_values(values, due), read_values(values, gates.values())
            due_values, cotangents = jax.lax.optimization_barrier(barrier_inputs)
            # XLA drops an operand of a barrier unless the program uses the corresponding output.
            values.update(zip(due, due_values, strict=True))
            for (equation, gate), cotangent in zip(gates.items(), cotangents, strict=True):
                delayed[equation] = {gate: cotangent}
    run_equations(pending.remaining(), values, behind_barrier)


def _schedule_compiler_reductions(
    backward: BackwardRounds, before: list[JaxprEqn]
) -> dict[int, list[Var]]:
    """Groups the large gradients by the round in which XLA's collectives should reduce them."""
    producers = {x: equation for equation in before for x in equation.outvars}
    due_by_round: dict[int, list[Var]] = {}
    for gradient, index in backward.ready.items():
        if get_size(gradient) >= LARGE:
            due_by_round.setdefault(index + 1, []).append(
                _find_narrowest_source(gradient, producers)
            )
    return due_by_round


def _find_narrowest_source(gradient: Var, producers: dict[Var, JaxprEqn]) -> Var:
    """Returns the gradient before any upcast, because a barrier materializes its operands."""
    narrowest = x = gradient
    while x in producers and len(operands := filter_variables(producers[x].invars)) == 1:
        (x,) = operands
        if get_size(x) != get_size(gradient) or not is_float(x.aval):
            break
        if get_dtype(x).itemsize < get_dtype(narrowest).itemsize:
            narrowest = x
    return narrowest
