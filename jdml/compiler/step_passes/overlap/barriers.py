"""Inserts optimization barriers so that gradient collectives overlap with the backward pass.

XLA's GPU scheduler would otherwise run all these collectives at the end of the step.
``with_barriers`` traces a step, or the gradient of one loss, and replays the jaxpr in rounds. The
collectives for round n's gradients run during round n + 1, and a barrier keeps round n + 2 from
starting before they finish. The values do not change::

    backward pass:   round 0   round 1       |  round 2       |
    collectives:               for round 0   |  for round 1   |  for round 2      (| is a barrier)

If the step has workers (data-parallel replicas in a ``shard_map``), the collectives are explicit in
the Optax chain. Otherwise XLA inserts them, so the barriers apply to the reduced gradients.
"""

import itertools
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import jax
from jax.extend.core import JaxprEqn, Var

from jdml.compiler.step_passes.overlap.backward import LARGE, BackwardRounds
from jdml.compiler.step_passes.overlap.exchanges import ExchangeRounds
from jdml.sharding.programs.overlap import COMBINER_ON_GPU, GPU_COMBINE_BYTES, SCHEDULER_ON_GPU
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
from jdml.tracing.primitives import OpKind, get_op_kind
from jdml.tracing.scopes import UPDATE_SCOPE
from jdml.tracing.walk import get_dtype, get_name_stack, get_size, is_float

GRADIENTS_PER_ROUND = 3
"""With workers, a round then has six matmuls for three reduce-scatters and two exchanges."""


def can_overlap(num_replicas: int, num_micro_batches: int, options: Mapping[str, Any]) -> bool:
    """Checks for an all-reduce that XLA can overlap, given the step's compiler options."""
    if int(options.get(COMBINER_ON_GPU) or 0) > GPU_COMBINE_BYTES:
        return False  # Barriers would only keep XLA from combining them.
    # Micro-batches are accumulated in a loop, and exchanged only afterwards.
    return options.get(SCHEDULER_ON_GPU) is True and num_replicas > 1 and num_micro_batches == 1


class OverlapSettings(NamedTuple):
    """What ``with_barriers`` must know about a step.

    Attributes:
      has_collectives: Whether the Optax chain has explicit collectives.
      delays_small_gradients: Whether FSDP's all-reduce of the small gradients must be moved to the
        end. A step that reports each worker's gradient norm, as the Trainer's does, has it there.
    """

    has_collectives: bool
    delays_small_gradients: bool = False


def with_barriers(unordered: Callable[..., Any], settings: OverlapSettings) -> Callable[..., Any]:
    """Adds barriers to a function that passes its gradients to a chain in ``UPDATE_SCOPE``."""

    def step(*arguments: Any) -> Any:
        traced = trace_call(unordered, *arguments)
        program = InlinedJaxpr(traced.jaxpr, is_plain_call)
        values = program.constants | dict(zip(program.inputs, traced.inputs, strict=True))
        if program.effects:  # prints and callbacks keep their order
            run_equations(program.equations, values)
        else:
            _run_updates(program.equations, values, settings)
        return traced.rebuild(read_values(values, program.outputs))

    return step


def _run_updates(
    equations: Sequence[JaxprEqn], values: Environment, settings: OverlapSettings
) -> None:
    """Orders each run of a chain with the equations before it. A GAN's step has two such runs."""
    preceding: list[JaxprEqn] = []
    for is_chain, group in itertools.groupby(equations, _is_in_chain):
        if is_chain:
            _run_in_rounds(preceding, list(group), values, settings)
            preceding = []
        else:
            preceding = list(group)
    run_equations(preceding, values)


def _is_in_chain(equation: JaxprEqn) -> bool:
    return UPDATE_SCOPE in get_name_stack(equation)


def _run_in_rounds(
    preceding: list[JaxprEqn], chain: list[JaxprEqn], values: Environment, settings: OverlapSettings
) -> None:
    """Evaluates the equations into ``values``, with a barrier between consecutive rounds.

    Each barrier ties together two groups of arrays. The *due* arrays are the results of the
    collectives that must finish in the previous round. The *gates* are one operand of each
    equation that computes a large gradient in the next round. Only those equations read the gates
    through the barrier, so only they wait for the collectives.
    """
    operands = collect_inputs(chain)
    before_chain = find_needed_equations(preceding, operands)
    needed = set(before_chain)
    unrelated = [equation for equation in preceding if equation not in needed]
    if settings.has_collectives:
        backward = BackwardRounds(before_chain, operands, GRADIENTS_PER_ROUND)
        rounds = ExchangeRounds(chain, backward.ready, last=len(backward.gates) - 1)
        chain = rounds.equations
        due_by_round = {
            index: collect_outputs(collectives) for index, collectives in rounds.exchanges.items()
        }
        if settings.delays_small_gradients:
            due_by_round |= _add_round_for_small_gradients(backward, before_chain)
    else:
        backward = BackwardRounds(before_chain, operands, per_round=1)
        due_by_round = _schedule_compiler_reductions(backward, before_chain)
    pending = PendingEquations([*before_chain, *chain, *unrelated])
    # Maps a gradient's equation to {its gate: the gate's value after the barrier}.
    delayed: dict[JaxprEqn, dict[Var, Any]] = {}

    def behind_barrier(equation: JaxprEqn, operands: list[Any]) -> list[Any] | None:
        """Evaluates a gradient's matmul with its delayed operand; returns None for the rest.

        Only weight gradients wait, so matmuls for activation cotangents can overlap a collective.
        """
        if (replacements := delayed.get(equation)) is None:
            return None
        new_operands = list(operands)
        for position, variable in enumerate(equation.invars):
            if isinstance(variable, Var) and variable in replacements:
                new_operands[position] = replacements[variable]
        return bind(equation, new_operands)

    for round_index, gates in enumerate(backward.gates[1:], start=1):
        if due := due_by_round.get(round_index - 1):
            run_equations(pending.take([*due, *gates.values()]), values, behind_barrier)
            barrier_inputs = read_values(values, due), read_values(values, gates.values())
            due_values, gate_values = jax.lax.optimization_barrier(barrier_inputs)
            # XLA drops an operand of a barrier unless the program uses the corresponding output.
            values.update(zip(due, due_values, strict=True))
            for (equation, gate), gate_value in zip(gates.items(), gate_values, strict=True):
                delayed[equation] = {gate: gate_value}
    run_equations(pending.remaining(), values, behind_barrier)


def _add_round_for_small_gradients(
    backward: BackwardRounds, equations: list[JaxprEqn]
) -> dict[int, list[Var]]:
    """Makes one small gradient, such as a bias's, wait for the last large ones; returns those.

    Under FSDP, XLA sums all small gradients in one all-reduce, which it schedules as early as it
    can. The whole chain of cotangents then runs first, so its matmuls overlap no exchange.
    """
    last_round = len(backward.gates) - 1
    large = [gradient for gradient in backward.ready if get_size(gradient) >= LARGE]
    needed_by_large = set(find_needed_equations(equations, large))
    for equation in reversed(equations):
        if get_op_kind(equation) is not OpKind.REDUCTION or equation in needed_by_large:
            continue
        operand = equation.invars[0]
        is_small_gradient = 1 < get_size(equation.outvars[0]) < LARGE <= get_size(operand)
        if is_small_gradient and isinstance(operand, Var):
            backward.gates.append({equation: operand})
            return {last_round: [x for x in large if backward.ready[x] == last_round]}
    return {}


def _schedule_compiler_reductions(
    backward: BackwardRounds, before: list[JaxprEqn]
) -> dict[int, list[Var]]:
    """Groups the large gradients by the round in which XLA's collectives should reduce them."""
    producers = {x: equation for equation in before for x in equation.outvars}
    due_by_round: dict[int, list[Var]] = {}
    for gradient, ready_round in backward.ready.items():
        if get_size(gradient) >= LARGE:
            due_by_round.setdefault(ready_round + 1, []).append(
                _find_narrowest_source(gradient, producers)
            )
    return due_by_round


def _find_narrowest_source(gradient: Var, producers: dict[Var, JaxprEqn]) -> Var:
    """Returns the gradient before any upcast, because a barrier materializes its operands."""
    narrowest = source = gradient
    # Walk back through unary operations that keep the size, such as casts and transposes.
    while source in producers:
        operands = filter_variables(producers[source].invars)
        if len(operands) != 1:
            break
        (source,) = operands
        if get_size(source) != get_size(gradient) or not is_float(source.aval):
            break
        if get_dtype(source).itemsize < get_dtype(narrowest).itemsize:
            narrowest = source
    return narrowest
