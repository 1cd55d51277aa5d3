"""Inlines the calls in a jaxpr without retracing it.

Passes that reorder or split equations use this to see through ``jit`` and similar calls::

    y = jit(lambda a: sin(a) * 2)(x)   # Before: one equation.
    t = sin(x); y = t * 2              # After: two equations.

Values, effects and named scopes are preserved, and dead code is removed. An equation that is not
selected for inlining is copied with its bodies unchanged.
"""

from collections.abc import Callable, Sequence
from typing import Any

from jax.extend.core import Jaxpr, JaxprEqn, Literal, Var

from jdml.tracing.dataflow import remove_dead_code
from jdml.tracing.interpret import Environment, get_constants
from jdml.tracing.primitives import OpKind, get_op_kind, has_effects
from jdml.tracing.shared_segments import is_segment
from jdml.tracing.walk import (
    Atom,
    get_bodies,
    is_user_file,
    map_bodies,
    replace_equations,
    substitute_variables,
    walk_equations,
)


class InlinedJaxpr:
    """A jaxpr as a flat list of equations, with selected calls replaced by their bodies.

    Equations from a library function such as ``jnp.roll`` get the source line of the user's call.

    Args:
      jaxpr: The jaxpr to flatten.
      should_inline: Selects the call equations to inline, recursively.

    Attributes:
      source: The given jaxpr.
      equations: The equations needed for the outputs or for side effects, with fresh variables.
      effects: The equations that have side effects.
      inputs, outputs: The variables of the arguments and results. No output is a literal.
      constants: The value of each constant.
      originals: Maps each new equation to the equation that it was copied from.
      callers: Maps each new equation to the inlined calls that contained it, outermost first.
    """

    def __init__(self, jaxpr: Jaxpr, should_inline: Callable[[JaxprEqn], bool]) -> None:
        self.source, self._should_inline = jaxpr, should_inline
        self.constants: Environment = {}
        self.originals: dict[JaxprEqn, JaxprEqn] = {}
        self.callers: dict[JaxprEqn, tuple[JaxprEqn, ...]] = {}
        self.inputs: list[Var] = list(jaxpr.invars)
        self.outputs = [
            self._add_constant(x, x.val) if isinstance(x, Literal) else x
            for x in self._inline(jaxpr, self.inputs, None)
        ]
        self.effects = list(filter(has_effects, self.originals))
        self.equations = remove_dead_code(list(self.originals), self.outputs)

    def get_original_constants(self) -> dict[Var, Atom]:
        """Maps the variables in ``constants`` to the source's, or to literals.

        The inlined calls must have no constants; see :func:`has_inlinable_body`.
        """
        # The source's constants were added first, and its literal results last.
        originals = dict(zip(self.constants, get_constants(self.source), strict=False))
        return {x: originals.get(x) or Literal(y, x.aval) for x, y in self.constants.items()}

    def rebuild(self, equations: Sequence[JaxprEqn], results: Sequence[Atom] | None = None) -> Any:
        """Returns a jaxpr like the source, but with these flat equations and results."""
        constants = self.get_original_constants()
        return self.source.replace(
            eqns=[substitute_variables(x, constants) for x in equations],
            outvars=[
                constants.get(x, x) if isinstance(x, Var) else x for x in results or self.outputs
            ],
        )

    def _add_constant(self, atom: Atom, value: Any) -> Var:
        self.constants[variable := Var(atom.aval)] = value
        return variable

    def _inline(
        self,
        jaxpr: Jaxpr,
        arguments: Sequence[Atom],
        caller: Any,
        calls: tuple[JaxprEqn, ...] = (),
    ) -> list[Atom]:
        """Copies a jaxpr's equations and returns its results.

        ``caller`` is the source info of the inlined call, or None at the top level. ``calls`` are
        all the enclosing inlined calls.
        """
        var_map = dict(zip(jaxpr.invars, arguments, strict=True))
        var_map |= {x: self._add_constant(x, value) for x, value in get_constants(jaxpr).items()}
        is_user_code = is_user_file(jaxpr.debug_info.func_filename or "")
        if calls and is_segment(calls[-1]):
            is_user_code = True

        def substitute(atoms: Sequence[Atom]) -> list[Atom]:
            return [x if isinstance(x, Literal) else var_map[x] for x in atoms]

        for equation in jaxpr.eqns:
            operands, source = substitute(equation.invars), equation.source_info
            if caller is not None:
                source = source.replace(
                    name_stack=caller.name_stack + source.name_stack,
                    traceback=(source if is_user_code else caller).traceback,
                )
            if self._should_inline(equation):
                body = get_bodies(equation)[0].jaxpr
                results = self._inline(body, operands, source, (*calls, equation))
            else:
                outvars = [Var(x.aval) for x in equation.outvars]
                copy = equation.replace(invars=operands, outvars=outvars, source_info=source)
                self.originals[copy], results = equation, list(outvars)
                self.callers[copy] = calls
            var_map.update(zip(equation.outvars, results, strict=True))
        return substitute(jaxpr.outvars)


def inline_segments(jaxpr: Jaxpr) -> Jaxpr:
    """Removes the calls that ``with_shared_segments`` has added, once they are differentiated."""
    if not any(map(is_segment, jaxpr.eqns)):
        return jaxpr
    flat = InlinedJaxpr(jaxpr, lambda x: is_segment(x) and has_inlinable_body(x))
    return flat.rebuild(flat.equations)


def has_inlinable_body(call: JaxprEqn) -> bool:
    """Checks that a call has no constants, which the body of an enclosing loop could not hold."""
    return not get_constants(get_bodies(call)[0].jaxpr)


def rewrite_flat_scopes(
    jaxpr: Jaxpr,
    rewrite: Callable[[InlinedJaxpr], Sequence[JaxprEqn]],
    is_wanted: Callable[[JaxprEqn], bool],
    should_inline: Callable[[JaxprEqn], bool],
    skip: Callable[[JaxprEqn], bool] = lambda _: False,
) -> Jaxpr:
    """Rewrites the flat equations of each jaxpr, at any depth, that has a wanted equation.

    The bodies of a ``shard_map``, and of equations that satisfy ``skip``, stay unchanged.
    """

    def rewrite_bodies(jaxpr: Any) -> Any:
        equations = []
        for equation in jaxpr.eqns:
            is_skipped = skip(equation) or get_op_kind(equation) is OpKind.SHARD_MAP
            rewrite_body = rewrite_bodies if should_inline(equation) else rewrite_scope
            equations.append(equation if is_skipped else map_bodies(equation, rewrite_body))
        return replace_equations(jaxpr, equations)

    def rewrite_scope(jaxpr: Any) -> Any:
        jaxpr = rewrite_bodies(jaxpr)
        visible = walk_equations(jaxpr, lambda x: bool(get_bodies(x)) and not should_inline(x))
        if not any(map(is_wanted, visible)):
            return jaxpr
        flat = InlinedJaxpr(jaxpr, should_inline)
        return flat.rebuild(rewrite(flat))

    return rewrite_scope(jaxpr)
