"""Flattens a traced loss into one list of instructions, with scans over layers unrolled.

``jdml.compiler.pipeline.automatic`` splits this list into pipeline stages. After flattening, a
model looks the same whether it applies its layers in a Python loop or in a scan::

    # Before
    y, _ = scan(lambda x, w: (jit(layer)(x, w), None), x, ws)
    # After, with the equations of each layer inlined
    y = layer(layer(x, ws[0]), ws[1])

The values are unchanged. A ``jax.checkpoint`` that takes weights is inlined too, and its
instructions record the policy. Any other equation, such as a ``cond``, a custom derivative or an
unknown primitive, remains a single instruction.
"""

import dataclasses
import functools
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import Jaxpr, JaxprEqn, Literal, Var

from jdml.compiler.analysis.batch_splitting.nonlinear_rules import (
    FROM_BATCH,
    FROM_WEIGHTS,
    NonlinearRule,
    find_nonlinear_rules,
)
from jdml.compiler.analysis.residuals import num_matmuls
from jdml.tracing.dataflow import NO_LABELS, collect_outputs
from jdml.tracing.interpret import get_constants, is_plain_call
from jdml.tracing.primitives import (
    OpKind,
    get_equation_params,
    get_op_kind,
    get_primitive_name,
    is_checkpoint,
)
from jdml.tracing.walk import Atom, get_bodies, get_scan_counts, get_shape


@dataclasses.dataclass(frozen=True, eq=False)
class CheckpointCall:
    """One inlined call of ``jax.checkpoint``, compared by identity."""

    policy: Any


@dataclasses.dataclass(eq=False)
class FlatInstruction(JaxprEqn):
    """A copy of an equation with fresh variables, so that a body can be inlined several times.

    Attributes:
      equation: The original equation, which provides the primitive, parameters and source info.
      invars, outvars: The operands and results. They are never literals.
      checkpoint: The outermost inlined checkpoint that contained the equation, if any.
      iteration: ``(scan id, iteration index)`` if the equation comes from an unrolled scan.
    """

    equation: JaxprEqn
    invars: list[Var]  # type: ignore[assignment]
    outvars: list[Var]
    checkpoint: CheckpointCall | None = None
    iteration: tuple[int, int] | None = None

    def __getattr__(self, name: str) -> Any:
        return getattr(self.equation, name)


class FlatProgram:
    """A flattened jaxpr that tracks which variables depend on the weights and on the batch.

    Args:
      jaxpr: The traced loss.
      is_weight: For each argument, whether it is a weight.
      is_sample: For each argument, whether it contains examples of the batch.

    Attributes:
      instructions: The instructions, in program order.
      inputs, outputs: The variables of the arguments and of the results.
      constants: The value of each constant. Every use of a literal becomes a separate constant.
      producers: The instruction that computes each variable.
      from_weights, from_batch: The variables that depend on the weights, and on the batch.
    """

    def __init__(self, jaxpr: Jaxpr, is_weight: Sequence[bool], is_sample: Sequence[bool]) -> None:
        self.instructions: list[FlatInstruction] = []
        self.inputs: list[Var] = [Var(x.aval) for x in jaxpr.invars]
        self.constants: dict[Var, Any] = {}
        self.producers: dict[Var, FlatInstruction] = {}
        self.from_weights = {x for x, flag in zip(self.inputs, is_weight, strict=True) if flag}
        self.from_batch = {x for x, flag in zip(self.inputs, is_sample, strict=True) if flag}
        self.outputs = self._inline(jaxpr, self.inputs, None, None)

    def append_call(self, function: Callable[..., Any], *operands: Var) -> list[Var]:
        """Traces ``function(*operands)``, appends its instructions, and returns its results."""
        return self._inline(jax.make_jaxpr(function)(*(x.aval for x in operands)), operands)

    def match_indexing(self, variable: Var) -> tuple[Var, int] | None:
        """Returns ``(array, index)`` if the variable is ``array[index]``, and otherwise None."""
        if (producer := self.producers.get(variable)) is None:
            return None
        if get_primitive_name(producer) == "unstack" and producer.params["axis"] == 0:
            return producer.invars[0], producer.outvars.index(variable)
        # Otherwise, look for a slice or split of length 1 whose dim 0 is then squeezed away.
        slicing = (
            self.producers.get(producer.invars[0])
            if get_primitive_name(producer) == "squeeze"
            else None
        )
        if slicing is None or get_primitive_name(slicing) not in ("slice", "split"):
            return None
        array = slicing.invars[0]
        if get_shape(array)[1:] != get_shape(variable) or tuple(producer.params["dimensions"]) != (
            0,
        ):
            return None
        if get_primitive_name(slicing) == "slice":
            return array, int(slicing.params["start_indices"][0])
        return array, int(sum(slicing.params["sizes"][: slicing.outvars.index(producer.invars[0])]))

    def find_nonlinear_rules(self, instruction: FlatInstruction) -> list[NonlinearRule]:
        """Returns the instruction's custom derivatives that may be nonlinear in a weight gradient.

        Such a rule, for example gradient clipping, cannot be applied to each micro-batch
        separately.
        """
        labels = [
            (FROM_WEIGHTS if x in self.from_weights else NO_LABELS)
            | (FROM_BATCH if x in self.from_batch else NO_LABELS)
            for x in instruction.invars
        ]
        return find_nonlinear_rules(instruction.equation, labels) if FROM_WEIGHTS in labels else []

    @functools.cached_property
    def nonlinear_rule_results(self) -> set[Var]:
        """The results of batch-independent instructions that have a nonlinear custom derivative."""
        without_batch = (x for x in self.instructions if self.from_batch.isdisjoint(x.invars))
        return set(collect_outputs(x for x in without_batch if self.find_nonlinear_rules(x)))

    def _inline(
        self,
        jaxpr: Jaxpr,
        arguments: Sequence[Var],
        checkpoint: CheckpointCall | None = None,
        iteration: tuple[int, int] | None = None,
    ) -> list[Var]:
        """Appends the instructions of ``jaxpr(*arguments)``, and returns its results."""
        var_map = dict(zip(jaxpr.invars, arguments, strict=True))
        var_map |= {x: self._add_constant(x, value) for x, value in get_constants(jaxpr).items()}

        def substitute(atoms: Sequence[Atom]) -> list[Var]:
            return [
                self._add_constant(x, x.val) if isinstance(x, Literal) else var_map[x]
                for x in atoms
            ]

        for equation in jaxpr.eqns:
            operands = substitute(equation.invars)
            if is_plain_call(equation):
                results = self._inline(
                    get_bodies(equation)[0].jaxpr, operands, checkpoint, iteration
                )
            elif is_checkpoint(equation) and self.has_weight(operands):
                outermost = checkpoint or CheckpointCall(get_equation_params(equation)["policy"])
                results = self._inline(
                    get_bodies(equation)[0].jaxpr, operands, outermost, iteration
                )
            elif iteration is None and self._is_layer_scan(equation, operands):
                results = self._unroll(equation, operands, checkpoint)
            else:
                results = [Var(x.aval) for x in equation.outvars]
                self._append(FlatInstruction(equation, operands, results, checkpoint, iteration))
            var_map.update(zip(equation.outvars, results, strict=True))
        return substitute(jaxpr.outvars)

    def _add_constant(self, atom: Atom, value: Any) -> Var:
        variable = Var(atom.aval)
        self.constants[variable] = value
        return variable

    def _append(self, instruction: FlatInstruction) -> None:
        self.instructions.append(instruction)
        self.producers.update(dict.fromkeys(instruction.outvars, instruction))
        for reached in (self.from_weights, self.from_batch):
            if not reached.isdisjoint(instruction.invars):
                reached.update(instruction.outvars)

    def has_weight(self, operands: Sequence[Var]) -> bool:
        """Checks whether any operand depends on the weights but not on the batch."""
        return any(x in self.from_weights and x not in self.from_batch for x in operands)

    def _is_layer_scan(self, equation: JaxprEqn, operands: Sequence[Var]) -> bool:
        """Checks whether the equation scans over stacked weights and contains a matmul."""
        if get_op_kind(equation) is not OpKind.SCAN or not num_matmuls(equation):
            return False
        # The scanned operands follow the constants and the carries.
        return self.has_weight(operands[sum(get_scan_counts(equation)) :])

    def _unroll(
        self, scan: JaxprEqn, operands: list[Var], checkpoint: CheckpointCall | None
    ) -> list[Var]:
        """Inlines the body of a scan once per iteration, and returns the scan's results."""
        num_constants, num_carries = get_scan_counts(scan)
        constants, rest = operands[:num_constants], operands[num_constants:]
        carries, stacked = rest[:num_carries], rest[num_carries:]
        scan_id, indices = len(self.instructions), range(scan.params["length"])
        slices = [
            self.append_call(functools.partial(_index_arrays, index), *stacked) for index in indices
        ]
        results = {}
        for index in reversed(indices) if scan.params["reverse"] else indices:
            arguments = [*constants, *carries, *slices[index]]
            outputs = self._inline(scan.params["jaxpr"], arguments, checkpoint, (scan_id, index))
            carries, results[index] = outputs[:num_carries], outputs[num_carries:]
        to_stack = zip(*(results[index] for index in indices), strict=True)
        return [*carries, *(self.append_call(lambda *xs: jnp.stack(xs), *xs)[0] for xs in to_stack)]


def _index_arrays(index: int, *arrays: jax.Array) -> list[jax.Array]:
    return [jax.lax.index_in_dim(x, index, keepdims=False) for x in arrays]
