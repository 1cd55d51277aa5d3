"""A traced loss as one list of equations, without calls and without scans over layers."""

import dataclasses
import functools
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn, Literal, Var

from jdml.tracing.batch_splitting.nonlinear_rules import (
    FROM_BATCH,
    FROM_WEIGHTS,
    NonlinearRule,
    find_nonlinear_rules,
)
from jdml.tracing.dataflow import NO_LABELS, collect_outputs
from jdml.tracing.interpret import get_constants, is_plain_call
from jdml.tracing.primitives import OpKind, get_op_kind, is_checkpoint, name_of, params_of
from jdml.tracing.residuals import num_matmuls
from jdml.tracing.walk import AnyJaxpr, Atom, get_bodies, get_scan_counts, get_shape, open_jaxpr


@dataclasses.dataclass(frozen=True, eq=False)
class CheckpointCall:
    """One call of ``jax.checkpoint``."""

    policy: Any


@dataclasses.dataclass(eq=False)
class FlatInstruction(JaxprEqn):
    """An equation with variables of its own.

    Attributes:
      equation: Gives the primitive, its parameters and the line of source.
      invars, outvars: Variables, and never literals.
      checkpoint: The outermost checkpoint around it.
      iteration: The outermost unrolled scan around it, by number, and the iteration.
    """

    equation: JaxprEqn
    invars: list[Var]  # type: ignore[assignment]
    outvars: list[Var]
    checkpoint: CheckpointCall | None = None
    iteration: tuple[int, int] | None = None

    def __getattr__(self, name: str) -> Any:
        return getattr(self.equation, name)


class FlatProgram:
    """The instructions of a jaxpr whose arguments are weights, samples, or neither.

    Attributes:
      instructions: All of them, in order.
      inputs, outputs: The variables of the arguments and of the results.
      constants: The value of each constant. Every use of a literal is a constant of its own.
      makers: The instruction that computes each variable.
      from_weights, from_samples: The variables that depend on these arguments.
    """

    def __init__(
        self, jaxpr: AnyJaxpr, is_weight: Sequence[bool], is_sample: Sequence[bool]
    ) -> None:
        self.instructions: list[FlatInstruction] = []
        self.inputs: list[Var] = [Var(x.aval) for x in open_jaxpr(jaxpr).invars]
        self.constants: dict[Var, Any] = {}
        self.producers: dict[Var, FlatInstruction] = {}
        self.from_weights = {x for x, flag in zip(self.inputs, is_weight, strict=True) if flag}
        self.from_batch = {x for x, flag in zip(self.inputs, is_sample, strict=True) if flag}
        self.outputs = self._inline(jaxpr, self.inputs, None, None)

    def append_call(self, function: Callable[..., Any], *operands: Var) -> list[Var]:
        """Appends the instructions of a function of these variables; returns its results."""
        return self._inline(jax.make_jaxpr(function)(*(x.aval for x in operands)), operands)

    def match_indexing(self, variable: Var) -> tuple[Var, int] | None:
        """``(array, index)`` if the variable is ``array[index]``."""
        if (maker := self.producers.get(variable)) is None:
            return None
        if name_of(maker) == "unstack" and maker.params["axis"] == 0:
            return maker.invars[0], maker.outvars.index(variable)
        cut = self.producers.get(maker.invars[0]) if name_of(maker) == "squeeze" else None
        if cut is None or name_of(cut) not in ("slice", "split"):
            return None
        array = cut.invars[0]
        if get_shape(array)[1:] != get_shape(variable) or tuple(maker.params["dimensions"]) != (0,):
            return None
        if name_of(cut) == "slice":
            return array, int(cut.params["start_indices"][0])
        return array, int(sum(cut.params["sizes"][: cut.outvars.index(maker.invars[0])]))

    def find_nonlinear_rules(self, instruction: FlatInstruction) -> list[NonlinearRule]:
        """The custom derivatives in an instruction that need the whole gradient of a weight."""
        labels = [
            (FROM_WEIGHTS if x in self.from_weights else NO_LABELS)
            | (FROM_BATCH if x in self.from_batch else NO_LABELS)
            for x in instruction.invars
        ]
        return find_nonlinear_rules(instruction.equation, labels) if FROM_WEIGHTS in labels else []

    @functools.cached_property
    def nonlinear_rule_results(self) -> set[Var]:
        """The results of the instructions that have such a rule, and read no samples."""
        of_weights = (x for x in self.instructions if self.from_batch.isdisjoint(x.invars))
        return set(collect_outputs(x for x in of_weights if self.find_nonlinear_rules(x)))

    def _inline(
        self,
        jaxpr: AnyJaxpr,
        arguments: Sequence[Var],
        checkpoint: CheckpointCall | None = None,
        iteration: tuple[int, int] | None = None,
    ) -> list[Var]:
        own = dict(zip(open_jaxpr(jaxpr).invars, arguments, strict=True))
        own |= {x: self._add_constant(x, value) for x, value in get_constants(jaxpr).items()}

        def renamed(atoms: Sequence[Atom]) -> list[Var]:
            return [
                self._add_constant(x, x.val) if isinstance(x, Literal) else own[x] for x in atoms
            ]

        for equation in jaxpr.eqns:
            operands = renamed(equation.invars)
            if is_plain_call(equation):
                results = self._inline(
                    get_bodies(equation)[0].jaxpr, operands, checkpoint, iteration
                )
            elif is_checkpoint(equation) and self.has_weight(operands):
                outermost = checkpoint or CheckpointCall(params_of(equation)["policy"])
                results = self._inline(
                    get_bodies(equation)[0].jaxpr, operands, outermost, iteration
                )
            elif iteration is None and self._is_layer_scan(equation, operands):
                results = self._unroll(equation, operands, checkpoint)
            else:
                results = [Var(x.aval) for x in equation.outvars]
                self._append(FlatInstruction(equation, operands, results, checkpoint, iteration))
            own.update(zip(equation.outvars, results, strict=True))
        return renamed(open_jaxpr(jaxpr).outvars)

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
        """Whether any of the variables is computed from weights, and not from samples."""
        return any(x in self.from_weights and x not in self.from_batch for x in operands)

    def _is_layer_scan(self, equation: JaxprEqn, operands: Sequence[Var]) -> bool:
        if get_op_kind(equation) is not OpKind.SCAN or not num_matmuls(equation):
            return False
        return self.has_weight(operands[sum(get_scan_counts(equation)) :])

    def _unroll(
        self, scan: JaxprEqn, operands: list[Var], checkpoint: CheckpointCall | None
    ) -> list[Var]:
        num_constants, num_carries = get_scan_counts(scan)
        constants, rest = operands[:num_constants], operands[num_constants:]
        carries, stacked = rest[:num_carries], rest[num_carries:]
        number, indices = len(self.instructions), range(scan.params["length"])
        rows = [
            self.append_call(functools.partial(_index_arrays, index), *stacked) for index in indices
        ]
        results = {}
        for index in reversed(indices) if scan.params["reverse"] else indices:
            arguments = [*constants, *carries, *rows[index]]
            outputs = self._inline(scan.params["jaxpr"], arguments, checkpoint, (number, index))
            carries, results[index] = outputs[:num_carries], outputs[num_carries:]
        columns = zip(*(results[index] for index in indices), strict=True)
        return [*carries, *(self.append_call(lambda *xs: jnp.stack(xs), *xs)[0] for xs in columns)]


def _index_arrays(index: int, *arrays: jax.Array) -> list[jax.Array]:
    return [jax.lax.index_in_dim(x, index, keepdims=False) for x in arrays]
