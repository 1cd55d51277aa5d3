"""Rebuilds a jaxpr equation by equation, with its calls and checkpoints inlined.

A model may sort its tokens in one function, and multiply them inside a ``jax.checkpoint`` in
another. Local routing needs to see both, so it works on one flat list of equations. The checkpoints
are restored at the end: a new equation goes into the checkpoint of the equation that caused it.
"""

import itertools
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

import jax
from jax.extend.core import Jaxpr, JaxprEqn, Literal, Var

from jdml._internals.equations import checkpoint_around
from jdml.compiler.analysis.symbolic_arrays import SymbolicArray, SymbolicArrayFactory
from jdml.tracing.dataflow import collect_inputs, collect_outputs, remove_dead_code
from jdml.tracing.inlining import InlinedJaxpr, has_inlinable_body
from jdml.tracing.interpret import get_constants, is_plain_call
from jdml.tracing.primitives import get_equation_params, is_checkpoint
from jdml.tracing.walk import Atom, substitute_variables

_Calls = tuple[JaxprEqn, ...]


def can_inline(equation: JaxprEqn) -> bool:
    """Checks whether the equation is a call or a checkpoint that the editor sees through."""
    # A checkpoint from an inner jax.grad must stay as it is, or XLA would undo its recomputation.
    is_remat = is_checkpoint(equation) and not get_equation_params(equation).get("differentiated")
    return (is_remat or is_plain_call(equation)) and has_inlinable_body(equation)


class JaxprEditor:
    """A flat copy of a jaxpr. Iterating over it copies the equations, and yields each copy.

    Between two iterations, :meth:`emit` and :meth:`copy` add equations, and :meth:`replace`
    redirects the later uses of a variable.

    Attributes:
      equations: The equations so far, including those that have become dead code.
      producers: The equation that computes each variable.
    """

    def __init__(self, jaxpr: Jaxpr, should_inline: Callable[[JaxprEqn], bool] = can_inline):
        self._jaxpr, self._flat = jaxpr, InlinedJaxpr(jaxpr, should_inline)
        self.equations: list[JaxprEqn] = []
        self.producers: dict[Var, JaxprEqn] = {}
        self._calls: dict[JaxprEqn, _Calls] = {}
        self._factory = SymbolicArrayFactory()
        self._symbols: dict[Var, SymbolicArray] = {}
        self._constants = get_constants(jaxpr)
        self._replacements = self._flat.get_original_constants()
        self._copies: dict[tuple[SymbolicArray, _Calls], list[Var]] = {}

    def __iter__(self) -> Iterator[JaxprEqn]:
        for equation in self._flat.equations:
            self._current = equation
            yield self._add(substitute_variables(equation, self._replacements))

    @property
    def arguments(self) -> list[Var]:
        """The arguments of the jaxpr."""
        return self._flat.inputs

    @property
    def results(self) -> list[Atom]:
        """The results of the jaxpr."""
        return [self._replacements.get(x, x) for x in self._flat.outputs]

    def get_symbol(self, atom: Atom) -> SymbolicArray:
        """Returns the expression that computes an array. Equal expressions are one object."""
        if isinstance(atom, Literal):
            return self._factory.from_constant(atom.val, atom.aval) or SymbolicArray(atom.aval)
        if atom not in self._symbols:
            is_constant = atom in self._constants
            known = is_constant and self._factory.from_constant(self._constants[atom], atom.aval)
            self._symbols[atom] = known or SymbolicArray(atom.aval)
        return self._symbols[atom]

    def emit(self, function: Callable[..., jax.Array], *operands: Atom) -> Var:
        """Adds the equations of ``function(*operands)``, and returns its result."""
        with self._current.ctx.manager:
            traced = jax.make_jaxpr(function)(*(x.aval for x in operands))
        flat = InlinedJaxpr(traced, is_plain_call)
        assert not flat.constants, "an emitted function must not close over arrays"
        arguments: dict[Var, Any] = dict(zip(flat.inputs, operands, strict=True))
        for equation in flat.equations:
            copy = substitute_variables(equation, arguments)
            self._add(copy.replace(source_info=self._current.source_info))
        return arguments.get(flat.outputs[0], flat.outputs[0])

    def copy(self, equation: JaxprEqn, operands: Sequence[Atom]) -> list[Var]:
        """Adds a copy of an equation for other operands of the same types; returns its results."""
        results = [Var(x.aval) for x in equation.outvars]
        self._add(equation.replace(invars=list(operands), outvars=results))
        # Models cast or mask the rows for each matmul, and equal arrays should be sent only once.
        # Sharing one between two checkpoints would save it for the backward pass.
        calls = self._flat.callers[self._current]
        depth = max((i + 1 for i, call in enumerate(calls) if is_checkpoint(call)), default=0)
        return self._copies.setdefault((self.get_symbol(results[0]), calls[:depth]), results)

    def replace(self, old: Iterable[Var], new: Iterable[Atom]) -> None:
        """Makes all later equations, and the results, use ``new`` instead of ``old``."""
        self._replacements.update(zip(old, new, strict=True))

    def find_live_equations(self) -> list[JaxprEqn]:
        """Returns the equations that the results or side effects need."""
        return remove_dead_code(self.equations, self.results)

    def finish(self) -> Any:
        """Returns the edited jaxpr, without dead code and with its checkpoints."""
        equations = self._restore_checkpoints(self.find_live_equations(), self.results, depth=0)
        return self._flat.rebuild(equations, self.results)

    def _add(self, equation: JaxprEqn) -> JaxprEqn:
        self.equations.append(equation)
        self.producers.update(dict.fromkeys(equation.outvars, equation))
        self._calls[equation] = self._flat.callers[self._current]
        symbols = self._factory.from_equation(equation, list(map(self.get_symbol, equation.invars)))
        self._symbols.update(zip(equation.outvars, symbols, strict=False))
        return equation

    def _restore_checkpoints(
        self, equations: Sequence[JaxprEqn], results: Sequence[Atom], depth: int
    ) -> list[JaxprEqn]:
        """Wraps each run of equations from one checkpoint; ``depth`` calls enclose them all."""

        def get_path_to_checkpoint(equation: JaxprEqn) -> _Calls:
            calls = self._calls[equation]
            ends = (i + 1 for i in range(depth, len(calls)) if is_checkpoint(calls[i]))
            return calls[: next(ends, 0)]

        runs = [(path, list(x)) for path, x in itertools.groupby(equations, get_path_to_checkpoint)]
        restored: list[JaxprEqn] = []
        used_later = set(collect_inputs((), results))
        for path, run in reversed(runs):
            inputs = collect_inputs(run)
            if path:
                outputs = [x for x in collect_outputs(run) if x in used_later]
                body = self._restore_checkpoints(run, outputs, len(path))
                params = get_equation_params(path[-1])
                prevent_cse = any(jax.tree.leaves(params.get("prevent_cse", True)))
                run = [
                    checkpoint_around(
                        self._jaxpr,
                        inputs,
                        body,
                        outputs,
                        prevent_cse,
                        params["policy"],
                    )
                ]
            used_later.update(inputs)
            restored += reversed(run)
        return restored[::-1]
