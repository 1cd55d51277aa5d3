"""A jaxpr without plain calls, in which some arrays can be computed in another way."""

from collections.abc import Callable, Iterator, Sequence
from typing import Any

import jax
from jax.extend import source_info_util
from jax.extend.core import JaxprEqn, Var

from jdml.tracing.flow import reached_from, variables, without_unused
from jdml.tracing.interpret import at_source, bind_with_bodies, is_plain_call, read, run
from jdml.tracing.primitives import Kind, has_effects, is_checkpoint, kind_of
from jdml.tracing.residuals import arguments_from, num_matmuls
from jdml.tracing.unnested import Unnested
from jdml.tracing.walk import AnyJaxpr, bodies, renamed


class Scope:
    """A jaxpr, whose arguments ``data`` are no weights. Calling it evaluates it.

    Attributes:
      equations, constants, outputs: As for ``Unnested``, after the replacements.
    """

    def __init__(self, jaxpr: AnyJaxpr, data: Sequence[Var]) -> None:
        flat = Unnested(jaxpr, is_plain_call)
        self.equations, self.constants, self.outputs = flat.equations, flat.constants, flat.outputs
        self._inputs, self._data, self._has_replaced = flat.inputs, data, False
        with_data = self.with_data()
        self._inner = {
            x: [Scope(body.jaxpr, arguments_from(x, body.jaxpr, with_data)) for body in bodies(x)]
            for x in filter(_is_searched, self.equations)
        }

    def with_data(self) -> set[Var]:
        """The variables that depend on data."""
        return reached_from(self.equations, self._data)

    def nested(self) -> Iterator["Scope"]:
        """This scope, and then those of the scans, branches and checkpoints that it still has."""
        yield self
        for equation in self.equations:
            for inner in self._inner.get(equation, ()):
                yield from inner.nested()

    @property
    def is_changed(self) -> bool:
        """Whether anything was replaced, at any depth."""
        return any(scope._has_replaced for scope in self.nested())

    def overtaken_effect(self, outputs: Sequence[Var]) -> JaxprEqn | None:
        """An effect that would change places with another if the outputs were replaced, or None."""
        before, waiting, _ = self._around(outputs)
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
        new = Unnested(traced, is_plain_call)
        names = dict(zip((*new.inputs, *new.outputs), (*inputs, *outputs), strict=True))
        assert len(names) == len(inputs) + len(outputs)
        added = [renamed(x, names) for x in new.equations]
        before, waiting, after = self._around(outputs)
        self.equations = without_unused([*before, *added, *waiting, *after], self.outputs)
        self.constants |= new.constants
        self._has_replaced = True

    def _around(
        self, outputs: Sequence[Var]
    ) -> tuple[list[JaxprEqn], list[JaxprEqn], list[JaxprEqn]]:
        """The other equations: before the last output, waiting for an output, and after it."""
        replaced, later = set(outputs), reached_from(self.equations, outputs)
        last = max(i for i, x in enumerate(self.equations) if not replaced.isdisjoint(x.outvars))
        others = [x for x in self.equations[:last] if replaced.isdisjoint(x.outvars)]
        before = [x for x in others if later.isdisjoint(variables(x.invars))]
        waiting = [x for x in others if not later.isdisjoint(variables(x.invars))]
        return before, waiting, self.equations[last + 1 :]

    def __call__(self, *arguments: Any) -> list[Any]:
        values = self.constants | dict(zip(self._inputs, arguments, strict=True))
        return read(run(self.equations, values, self._with_new_bodies), self.outputs)

    def _with_new_bodies(self, equation: JaxprEqn, operands: list[Any]) -> list[Any] | None:
        inner = self._inner.get(equation, [])
        if not any(scope.is_changed for scope in inner):
            return None
        with equation.ctx.manager, at_source(equation):
            return bind_with_bodies(equation, inner, operands)


def _is_searched(equation: JaxprEqn) -> bool:
    if equation.params.get("branches_platforms"):  # a plain switch would compile them all
        return False
    has_bodies = kind_of(equation) in (Kind.SCAN, Kind.COND) or is_checkpoint(equation)
    return has_bodies and num_matmuls(equation) > 0
