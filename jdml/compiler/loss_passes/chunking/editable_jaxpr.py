"""A mutable jaxpr in which the computation of chosen variables can be replaced.

The chunking pass uses it to substitute a loop for the equations around a huge array. Plain calls
such as ``jit`` are inlined, so a replacement can span them. Scans, conds and checkpoints that
contain matmuls get nested ``EditableJaxpr`` objects for their bodies.
"""

from collections.abc import Callable, Iterator, Sequence
from typing import Any

import jax
from jax.extend import source_info_util
from jax.extend.core import Jaxpr, JaxprEqn, Var

from jdml.compiler.analysis.residuals import find_body_arguments, num_matmuls
from jdml.tracing.dataflow import filter_variables, find_dependents, remove_dead_code
from jdml.tracing.inlining import InlinedJaxpr
from jdml.tracing.interpret import (
    bind_with_bodies,
    is_plain_call,
    read_values,
    run_equations,
    use_source_info,
)
from jdml.tracing.primitives import OpKind, get_op_kind, has_effects, is_checkpoint
from jdml.tracing.walk import get_bodies, substitute_variables


class EditableJaxpr:
    """An editable list of equations. Calling it evaluates the edited program.

    Args:
      jaxpr: The original jaxpr, which is not modified.
      data: The input variables that hold data, as opposed to weights.

    Attributes:
      equations, constants, outputs: The inlined program, including all replacements so far.
    """

    def __init__(self, jaxpr: Jaxpr, data: Sequence[Var]) -> None:
        flat = InlinedJaxpr(jaxpr, is_plain_call)
        self.equations, self.constants, self.outputs = flat.equations, flat.constants, flat.outputs
        self._inputs, self._data, self._has_replaced = flat.inputs, data, False
        from_data = self.find_data_dependents()
        # Maps each editable scan, cond or checkpoint equation to its bodies.
        self._inner = {
            x: [
                EditableJaxpr(body.jaxpr, find_body_arguments(x, body.jaxpr, from_data))
                for body in get_bodies(x)
            ]
            for x in filter(_has_editable_bodies, self.equations)
        }

    def find_data_dependents(self) -> set[Var]:
        """Returns the variables that depend on the data inputs."""
        return find_dependents(self.equations, self._data)

    def walk(self) -> Iterator[EditableJaxpr]:
        """Yields this jaxpr and then, recursively, the editable bodies that it still contains."""
        yield self
        for equation in self.equations:
            for inner in self._inner.get(equation, ()):
                yield from inner.walk()

    @property
    def is_changed(self) -> bool:
        """Whether anything was replaced, at any depth."""
        return any(body._has_replaced for body in self.walk())

    def find_reordered_effect(self, outputs: Sequence[Var]) -> JaxprEqn | None:
        """Returns an effectful equation that replacing ``outputs`` would reorder, or None."""
        before, deferred, _ = self._partition_equations(outputs)
        moved = filter(has_effects, [*before, *deferred])
        pairs = zip(filter(has_effects, self.equations), moved, strict=False)
        return next((old for old, new in pairs if old is not new), None)

    def replace(
        self,
        outputs: Sequence[Var],
        function: Callable[..., Any],
        inputs: Sequence[Var],
        like: JaxprEqn,
    ) -> None:
        """Redefines ``outputs`` as ``function(*inputs)`` and removes the resulting dead code.

        The new equations take their source location and context from the equation ``like``.
        """
        with like.ctx.manager, source_info_util.user_context(like.source_info.traceback):
            traced = jax.make_jaxpr(lambda *xs: function(*xs))(*(x.aval for x in inputs))
        new = InlinedJaxpr(traced, is_plain_call)
        substitutions = dict(zip((*new.inputs, *new.outputs), (*inputs, *outputs), strict=True))
        assert len(substitutions) == len(inputs) + len(outputs)
        added = [substitute_variables(x, substitutions) for x in new.equations]
        before, deferred, after = self._partition_equations(outputs)
        self.equations = remove_dead_code([*before, *added, *deferred, *after], self.outputs)
        self.constants |= new.constants
        self._has_replaced = True

    def _partition_equations(
        self, outputs: Sequence[Var]
    ) -> tuple[list[JaxprEqn], list[JaxprEqn], list[JaxprEqn]]:
        """Orders the remaining equations around a replacement of ``outputs``.

        The replacement is inserted where the last of the outputs was computed.

        Returns:
          ``(before, deferred, after)``: the earlier equations that can stay in place, the earlier
          ones that depend on an output and must follow the replacement, and the later ones.
        """
        replaced, dependents = set(outputs), find_dependents(self.equations, outputs)
        last = max(i for i, x in enumerate(self.equations) if not replaced.isdisjoint(x.outvars))
        others = [x for x in self.equations[:last] if replaced.isdisjoint(x.outvars)]
        before = [x for x in others if dependents.isdisjoint(filter_variables(x.invars))]
        deferred = [x for x in others if not dependents.isdisjoint(filter_variables(x.invars))]
        return before, deferred, self.equations[last + 1 :]

    def __call__(self, *arguments: Any) -> list[Any]:
        values = self.constants | dict(zip(self._inputs, arguments, strict=True))
        return read_values(
            run_equations(self.equations, values, self._bind_with_edited_bodies), self.outputs
        )

    def _bind_with_edited_bodies(self, equation: JaxprEqn, operands: list[Any]) -> list[Any] | None:
        """Evaluates an equation with edited bodies. Returns None to evaluate others as usual."""
        inner = self._inner.get(equation, [])
        if not any(body.is_changed for body in inner):
            return None
        with equation.ctx.manager, use_source_info(equation):
            return bind_with_bodies(equation, inner, operands)


def _has_editable_bodies(equation: JaxprEqn) -> bool:
    # A platform-dependent cond would be rebuilt as a plain switch, which compiles all branches.
    if equation.params.get("branches_platforms"):
        return False
    has_bodies = get_op_kind(equation) in (OpKind.SCAN, OpKind.COND) or is_checkpoint(equation)
    return has_bodies and num_matmuls(equation) > 0
