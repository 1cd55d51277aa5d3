"""A jaxpr with the bodies of its calls in their place, without tracing it again."""

from collections.abc import Callable, Sequence
from typing import Any

from jax.extend import core

from jdml.tracing.flow import without_unused
from jdml.tracing.interpret import Values, constants_of
from jdml.tracing.primitives import has_effects
from jdml.tracing.walk import bodies, is_users_file, open_jaxpr


class Unnested:
    """An equation inside ``jnp.roll`` or its like gets the line of the user's call.

    Attributes:
      equations: Those that the results or an effect need, with variables of their own.
      inputs, outputs: The variables of the arguments and results; no output is a literal.
      constants: The value of each constant.
      originals: For each equation, the one of which it is a copy.
    """

    def __init__(self, jaxpr: Any, should_inline: Callable[[Any], bool]) -> None:
        self._should_inline = should_inline
        self.constants: Values = {}
        self.originals: dict[Any, Any] = {}
        self.inputs: list[Any] = list(open_jaxpr(jaxpr).invars)
        self.outputs = [
            self._constant(x, x.val) if isinstance(x, core.Literal) else x
            for x in self._inline(jaxpr, self.inputs, None)
        ]
        self.effects = list(filter(has_effects, self.originals))
        self.equations = without_unused(list(self.originals), self.outputs)

    def _constant(self, atom: Any, value: Any) -> Any:
        self.constants[variable := core.Var(atom.aval)] = value
        return variable

    def _inline(self, jaxpr: Any, arguments: Sequence[Any], caller: Any) -> list[Any]:
        inner = open_jaxpr(jaxpr)
        own = dict(zip(inner.invars, arguments, strict=True))
        own |= {x: self._constant(x, value) for x, value in constants_of(jaxpr).items()}
        has_lines = is_users_file(inner.debug_info.func_filename or "")

        def renamed(atoms: Sequence[Any]) -> list[Any]:
            return [x if isinstance(x, core.Literal) else own[x] for x in atoms]

        for equation in inner.eqns:
            operands, source = renamed(equation.invars), equation.source_info
            if caller is not None:
                source = source.replace(
                    name_stack=caller.name_stack + source.name_stack,
                    traceback=(source if has_lines else caller).traceback,
                )
            if self._should_inline(equation):
                results = self._inline(bodies(equation)[0].jaxpr, operands, source)
            else:
                results = [core.Var(x.aval) for x in equation.outvars]
                copy = equation.replace(invars=operands, outvars=results, source_info=source)
                self.originals[copy] = equation
            own.update(zip(equation.outvars, results, strict=True))
        return renamed(inner.outvars)
