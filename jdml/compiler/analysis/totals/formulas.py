"""Computes a result from the terms of all batches, on a single device."""

import dataclasses
import functools
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn, Literal, Var

from jdml.compiler.analysis.totals.roles import RoleKind
from jdml.tracing.interpret import Environment, bind, run_equations
from jdml.tracing.primitives import OpKind, get_op_kind
from jdml.tracing.walk import get_bodies, get_dtype, get_shape

_SHARDING_PARAMS = ("sharding", "out_sharding")
_KEEPS_TYPES = (OpKind.RANDOM, OpKind.OPAQUE, OpKind.UNKNOWN)


@jax.tree_util.register_static
@dataclasses.dataclass(frozen=True, eq=False)
class Formula:
    """A function from the terms of all batches to a result.

    Attributes:
      kinds: How each term is combined over the batches.
      weights: The number of examples in each term that is a mean, for this trace's batch size.
      sources: The operation that computes each term, if the equations hold only for this trace's
        batch size. Otherwise None.
      feedback: The names of the totals that a second pass must apply to the examples.
    """

    kinds: tuple[RoleKind, ...]
    weights: tuple[float, ...]
    sources: tuple[str, ...] | None
    inputs: Sequence[Var]
    constants: Environment
    equations: Sequence[JaxprEqn]
    output: Var
    feedback: tuple[str, ...] = ()

    def matches(self, other: Formula) -> bool:
        """Checks whether the formula of another trace has the same terms."""
        has_same_terms = self.kinds == other.kinds and self.sources == other.sources
        has_same_terms &= self.feedback == other.feedback
        return has_same_terms and (self.sources is not None or self.outline == other.outline)

    @functools.cached_property
    def outline(self) -> str:
        """The equations as text, for comparisons."""
        numbers = {x: number for number, x in enumerate((*self.inputs, *self.constants))}
        lines = [str([get_shape(x) for x in numbers])]
        for equation in self.equations:
            operands = [
                repr(x.val) if isinstance(x, Literal) else numbers[x] for x in equation.invars
            ]
            lines.append(f"{equation.primitive.name} {operands} {_get_host_params(equation)}")
            for variable in equation.outvars:
                numbers[variable] = len(numbers)
        return "\n".join(lines)

    @functools.cached_property
    def compiled(self) -> jax.stages.Compiled:
        """The equations as one program, in which XLA need not store an array of all pairs."""
        shapes = list(map(jax.ShapeDtypeStruct, map(get_shape, self.inputs), self._dtypes))
        with jax.set_mesh(None), jax.enable_x64():
            return jax.jit(self._run).lower(shapes).compile()

    def apply(self, terms: Sequence[Any]) -> Any:
        """Returns the result. Narrow types are widened, since a total may overflow them."""
        if self.inputs == [self.output]:
            return terms[0]
        run = self._run if self.sources is None else self.compiled
        with jax.set_mesh(None), jax.enable_x64():
            return jax.device_get(run(list(map(jnp.asarray, terms, self._dtypes))))

    @property
    def _dtypes(self) -> list[Any]:
        pairs = zip(map(get_dtype, self.inputs), self.kinds, strict=True)
        return [dtype if kind is RoleKind.EXAMPLES else _widen(dtype) for dtype, kind in pairs]

    def _run(self, terms: Sequence[Any]) -> Any:
        values = self.constants | dict(zip(self.inputs, terms, strict=True))
        return run_equations(self.equations, values, _bind_wide)[self.output]


def _get_host_params(equation: JaxprEqn) -> dict[str, Any]:
    """Returns an equation's parameters for one device, and for widened types."""
    params = dict(equation.params)
    for name in params.keys() & _SHARDING_PARAMS:
        params[name] = None
    for name in params.keys() & {"new_dtype", "preferred_element_type", "out_dtype"}:
        params[name] = params[name] and _widen(params[name])
    return params


def _bind_wide(equation: JaxprEqn, operands: list[Any]) -> list[Any]:
    if get_op_kind(equation) is OpKind.ANNOTATION:
        return operands
    dtypes = list(map(get_dtype, equation.invars))
    # Bodies and callbacks keep the types of their trace.
    if not get_bodies(equation) and get_op_kind(equation) not in _KEEPS_TYPES:
        dtypes = list(map(_widen, dtypes))
    return bind(equation, list(map(jnp.asarray, operands, dtypes)), _get_host_params(equation))


def _widen(dtype: Any) -> Any:
    """Returns int64 for integers, and at least float32 for floats."""
    if jnp.issubdtype(dtype, jnp.integer):
        return jnp.dtype("int64")
    is_narrow = jnp.issubdtype(dtype, jnp.floating) and jnp.dtype(dtype).itemsize < 4
    return jnp.dtype("float32") if is_narrow else dtype
