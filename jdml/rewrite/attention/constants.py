"""Evaluates formulas that depend on none of the program's arguments, such as a causal mask."""

import dataclasses
import functools
from collections.abc import Callable, Hashable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jdml.rewrite.attention.formulas import Formula
from jdml.tracing.primitives import Kind, kind_of, name_of
from jdml.tracing.walk import shape_of


class Constants:
    """Answers questions about the constants of one program, each once."""

    def __init__(self) -> None:
        self._answers: dict[Hashable, Any] = {}

    def ask(
        self, question: Callable[..., Any], constant: Formula, *more: Hashable, parts: int = 1
    ) -> list[Any]:
        """``question(array, part, *more)`` as Python numbers, for each number below ``parts``.

        The array is broadcast as in ``_compact``. Formula and question are compiled together, so
        that of a large mask only the part that the question reads is computed.
        """

        def answer() -> list[Any]:
            def of_leaves(part: jax.Array, *values: jax.Array) -> Any:
                array = _compact(constant, dict(zip(leaves, values, strict=True)))
                return question(array, part, *more)

            leaves = list(_leaves(constant, {}))
            values = [x.value for x in leaves]
            lowered = jax.jit(of_leaves).lower(0, *values)
            if any(map(np.ndim, values)):
                return _answers(lowered, values, parts)
            identity = (question, more, lowered.as_text(), *(x.tobytes() for x in values))
            return _remembered_answers(_Program(identity, lowered, values), parts)

        def in_thread(has_x64: bool) -> list[Any]:
            with jax.enable_x64(has_x64):  # each thread has its own setting
                return answer()

        key = (question, constant, more, parts)
        if key not in self._answers:
            # Another thread is outside the caller's trace, and outside its mesh, whose devices need
            # not be attached.
            with ThreadPoolExecutor(1) as thread:
                has_x64 = jax.config.values["jax_enable_x64"]
                self._answers[key] = thread.submit(in_thread, has_x64).result()
        return self._answers[key]

    def values(self, constant: Formula) -> frozenset[Any] | None:
        """The values of a constant that has one or two, and no NaN; else None."""
        if constant.equation is None and np.ndim(constant.value) == 0:
            return None if np.isnan(constant.value) else frozenset({constant.value.item()})
        ((least, most, are_all),) = self.ask(_extremes, constant)
        return frozenset({least, most}) if are_all else None


def _answers(lowered: jax.stages.Lowered, values: Sequence[Any], parts: int) -> list[Any]:
    compiled = lowered.compile()
    return [jax.tree.map(lambda x: x.item(), compiled(part, *values)) for part in range(parts)]


@dataclasses.dataclass(frozen=True)
class _Program:
    """A question about a formula of scalars; ``identity`` determines the answers."""

    identity: Hashable
    lowered: jax.stages.Lowered = dataclasses.field(compare=False)
    values: Sequence[Any] = dataclasses.field(compare=False)


@functools.lru_cache(maxsize=16)
def _remembered_answers(program: _Program, parts: int) -> list[Any]:
    """A loss is traced several times, and a mask of 32,768 positions takes seconds to check."""
    return _answers(program.lowered, program.values, parts)


def _extremes(x: jax.Array, _: jax.Array) -> tuple[jax.Array, ...]:
    return x.min(), x.max(), ((x == x.min()) | (x == x.max())).all()


def _leaves(constant: Formula, seen: dict[Formula, None]) -> list[Formula]:
    """The values in a formula, without those that were ``seen``."""
    if constant in seen:
        return []
    seen[constant] = None
    if constant.equation is None:
        return [constant]
    return [leaf for x in constant.operands for leaf in _leaves(x, seen)]


def _compact(constant: Formula, known: dict[Formula, jax.Array]) -> jax.Array:
    """The array of a constant, with size 1 along the dims in which the program only repeats it."""
    if constant in known:
        return known[constant]
    equation, operands = constant.equation, [_compact(x, known) for x in constant.operands]
    assert equation is not None  # all values are known
    name, shape = name_of(equation), shape_of(equation.outvars[constant.index])
    params: Any = {key: None if "sharding" in key else x for key, x in equation.params.items()}
    bind = functools.partial(equation.primitive.bind, **params)
    if name == "iota":
        others = [dim for dim in range(len(shape)) if dim != params["dimension"]]
        result = jnp.expand_dims(jax.lax.iota(params["dtype"], shape[params["dimension"]]), others)
    elif name == "broadcast_in_dim":
        new = [dim for dim in range(len(shape)) if dim not in params["broadcast_dimensions"]]
        result = jnp.expand_dims(operands[0], new)
    elif kind_of(equation) is Kind.ANNOTATION:
        result = operands[constant.index]
    elif name in ("transpose", "squeeze"):
        result = bind(*operands)
    elif kind_of(equation) is Kind.ELEMENTWISE:
        result = bind(*jnp.broadcast_arrays(*operands))
    else:
        result = bind(*map(jnp.broadcast_to, operands, (shape_of(x) for x in equation.invars)))
    known[constant] = result[constant.index] if isinstance(result, list | tuple) else result
    return known[constant]
