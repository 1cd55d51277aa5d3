"""A jaxpr with the bodies of its calls in their place, without tracing it again."""

from collections.abc import Callable, Sequence
from typing import Any

from jax.extend.core import JaxprEqn, Literal, Var

from jdml.tracing.dataflow import remove_dead_code
from jdml.tracing.interpret import Environment, get_constants
from jdml.tracing.primitives import has_effects
from jdml.tracing.walk import AnyJaxpr, Atom, get_bodies, is_user_file, open_jaxpr


class InlinedJaxpr:
    """An equation inside ``jnp.roll`` or its like gets the line of the user's call.

    Attributes:
      equations: Those that the results or an effect need, with variables of their own.
      inputs, outputs: The variables of the arguments and results; no output is a literal.
      constants: The value of each constant.
      originals: For each equation, the one of which it is a copy.
    """

    def __init__(self, jaxpr: AnyJaxpr, should_inline: Callable[[JaxprEqn], bool]) -> None:
        self._should_inline = should_inline
        self.constants: Environment = {}
        self.originals: dict[JaxprEqn, JaxprEqn] = {}
        self.inputs: list[Var] = list(open_jaxpr(jaxpr).invars)
        self.outputs = [
            self._add_constant(x, x.val) if isinstance(x, Literal) else x
            for x in self._inline(jaxpr, self.inputs, None)
        ]
        self.effects = list(filter(has_effects, self.originals))
        self.equations = remove_dead_code(list(self.originals), self.outputs)

    def _add_constant(self, atom: Atom, value: Any) -> Var:
        self.constants[variable := Var(atom.aval)] = value
        return variable

    def _inline(self, jaxpr: AnyJaxpr, arguments: Sequence[Atom], caller: Any) -> list[Atom]:
        inner = open_jaxpr(jaxpr)
        own = dict(zip(inner.invars, arguments, strict=True))
        own |= {x: self._add_constant(x, value) for x, value in get_constants(jaxpr).items()}
        has_lines = is_user_file(inner.debug_info.func_filename or "")

        def renamed(atoms: Sequence[Atom]) -> list[Atom]:
            return [x if isinstance(x, Literal) else own[x] for x in atoms]

        for equation in inner.eqns:
            operands, source = renamed(equation.invars), equation.source_info
            if caller is not None:
                source = source.replace(
                    name_stack=caller.name_stack + source.name_stack,
                    traceback=(source if has_lines else caller).traceback,
                )
            if self._should_inline(equation):
                results = self._inline(get_bodies(equation)[0].jaxpr, operands, source)
            else:
                made = [Var(x.aval) for x in equation.outvars]
                copy = equation.replace(invars=operands, outvars=made, source_info=source)
                self.originals[copy], results = equation, list(made)
            own.update(zip(equation.outvars, results, strict=True))
        return renamed(inner.outvars)
