"""A jaxpr without plain calls, in which some arrays can be computed in another way."""

from collections.abc import Callable, Iterator, Sequence
from typing import Any

import jax
from jax.extend import source_info_util
from jax.extend.core import JaxprEqn, Var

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
from jdml.tracing.residuals import find_body_arguments, num_matmuls
from jdml.tracing.walk import AnyJaxpr, get_bodies, substitute_variables


class EditableJaxpr:
    """A jaxpr, whose arguments ``data`` are no weights. Calling it evaluates it.

    Attributes:
      equations, constants, outputs: As for ``Unnested``, after the replacements.
    """

    def __init__(self, jaxpr: AnyJaxpr, data: Sequence[Var]) -> None:
        flat = InlinedJaxpr(jaxpr, is_plain_call)
        self.equations, self.constants, self.outputs = flat.equations, flat.constants, flat.outputs
        self._inputs, self._data, self._has_replaced = flat.inputs, data, False
        with_data = self.find_data_dependents()
        self._inner = {
            x: [
                EditableJaxpr(body.jaxpr, find_body_arguments(x, body.jaxpr, with_data))
                for body in get_bodies(x)
            ]
            for x in filter(_has_editable_bodies, self.equations)
        }

    def find_data_dependents(self) -> set[Var]:
        """The variables that depend on data."""
        return find_dependents(self.equations, self._data)

    def walk(self) -> Iterator["EditableJaxpr"]:
        """This scope, and then those of the scans, branches and checkpoints that it still has."""
        yield self
        for equation in self.equations:
            for inner in self._inner.get(equation, ()):
                yield from inner.walk()

    @property
    def is_changed(self) -> bool:
        """Whether anything was replaced, at any depth."""
        return any(scope._has_replaced for scope in self.walk())

    def find_reordered_effect(self, outputs: Sequence[Var]) -> JaxprEqn | None:
        """An effect that would change places with another if the outputs were replaced, or None."""
        before, waiting, _ = self._partition_equations(outputs)
        moved = filter(has_effects, [*before, *waiting])
        pairs = zip(filter(has_effects, self.equations), moved, strict=False)
        return next((old for old, new in pairs if old is not new), None)

    def replace(
        self,
        outputs: Sequence[Var],
        function: Callable[..., Any],
        inputs: Sequence[Var],
        like: JaxprEqn,
    ) -> None:
        """Computes the outputs as ``function(*inputs)``, at the line of the equation ``like``."""
        with like.ctx.manager, source_info_util.user_context(like.source_info.traceback):
            traced = jax.make_jaxpr(lambda *xs: function(*xs))(*(x.aval for x in inputs))
        new = InlinedJaxpr(traced, is_plain_call)
        names = dict(zip((*new.inputs, *new.outputs), (*inputs, *outputs), strict=True))
        assert len(names) == len(inputs) + len(outputs)
        added = [substitute_variables(x, names) for x in new.equations]
        before, waiting, after = self._partition_equations(outputs)
        self.equations = remove_dead_code([*before, *added, *waiting, *after], self.outputs)
        self.constants |= new.constants
        self._has_replaced = True

    def _partition_equations(
        self, outputs: Sequence[Var]
    ) -> tuple[list[JaxprEqn], list[JaxprEqn], list[JaxprEqn]]:
        """The other equations: before the last output, waiting for an output, and after it."""
        replaced, later = set(outputs), find_dependents(self.equations, outputs)
        last = max(i for i, x in enumerate(self.equations) if not replaced.isdisjoint(x.outvars))
        others = [x for x in self.equations[:last] if replaced.isdisjoint(x.outvars)]
        before = [x for x in others if later.isdisjoint(filter_variables(x.invars))]
        waiting = [x for x in others if not later.isdisjoint(filter_variables(x.invars))]
        return before, waiting, self.equations[last + 1 :]

    def __call__(self, *arguments: Any) -> list[Any]:
        values = self.constants | dict(zip(self._inputs, arguments, strict=True))
        return read_values(
            run_equations(self.equations, values, self._bind_with_edited_bodies), self.outputs
        )

    def _bind_with_edited_bodies(self, equation: JaxprEqn, operands: list[Any]) -> list[Any] | None:
        inner = self._inner.get(equation, [])
        if not any(scope.is_changed for scope in inner):
            return None
        with equation.ctx.manager, use_source_info(equation):
            return bind_with_bodies(equation, inner, operands)


def _has_editable_bodies(equation: JaxprEqn) -> bool:
    if equation.params.get("branches_platforms"):  # a plain switch would compile them all
        return False
    has_bodies = get_op_kind(equation) in (OpKind.SCAN, OpKind.COND) or is_checkpoint(equation)
    return has_bodies and num_matmuls(equation) > 0
