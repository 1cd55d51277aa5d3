"""Evaluates formulas that depend on none of the program's arguments, such as a causal mask."""

import dataclasses
import functools
from collections.abc import Callable, Hashable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jdml.rewrite.attention.symbolic_arrays import SymbolicArray
from jdml.tracing.primitives import OpKind, get_op_kind, name_of
from jdml.tracing.walk import get_shape


class ConstantEvaluator:
    """Answers questions about the constants of one program, each once."""

    def __init__(self) -> None:
        self._cache: dict[Hashable, Any] = {}

    def summarize(
        self,
        summary_fn: Callable[..., Any],
        constant: SymbolicArray,
        *more: Hashable,
        num_chunks: int = 1,
    ) -> list[Any]:
        """``question(array, part, *more)`` as Python numbers, for each number below ``parts``.

        The array is broadcast as in ``_compact``. Formula and question are compiled together, so
        that of a large mask only the part that the question reads is computed.
        """

        def answer() -> list[Any]:
            def of_leaves(part: jax.Array, *values: jax.Array) -> Any:
                array = _evaluate_compact(constant, dict(zip(leaves, values, strict=True)))
                return summary_fn(array, part, *more)

            leaves = list(_collect_leaves(constant, {}))
            values = [x.value for x in leaves]
            lowered = jax.jit(of_leaves).lower(0, *values)
            if any(map(np.ndim, values)):
                return _run_chunks(lowered, values, num_chunks)
            identity = (summary_fn, more, lowered.as_text(), *(x.tobytes() for x in values))
            return _run_chunks_cached(_SummaryProgram(identity, lowered, values), num_chunks)

        def in_thread(has_x64: bool) -> list[Any]:
            with jax.enable_x64(has_x64):  # each thread has its own setting
                return answer()

        key = (summary_fn, constant, more, num_chunks)
        if key not in self._cache:
            # Another thread is outside the caller's trace, and outside its mesh, whose devices need
            # not be attached.
            with ThreadPoolExecutor(1) as thread:
                has_x64 = jax.config.values["jax_enable_x64"]
                self._cache[key] = thread.submit(in_thread, has_x64).result()
        return self._cache[key]

    def find_distinct_values(self, constant: SymbolicArray) -> frozenset[Any] | None:
        """The values of a constant that has one or two, and no NaN; else None."""
        if constant.equation is None and np.ndim(constant.value) == 0:
            return None if np.isnan(constant.value) else frozenset({constant.value.item()})
        ((least, most, are_all),) = self.summarize(_summarize_extremes, constant)
        return frozenset({least, most}) if are_all else None


def _run_chunks(lowered: jax.stages.Lowered, values: Sequence[Any], num_chunks: int) -> list[Any]:
    compiled = lowered.compile()
    return [jax.tree.map(lambda x: x.item(), compiled(part, *values)) for part in range(num_chunks)]


@dataclasses.dataclass(frozen=True)
class _SummaryProgram:
    """A question about a formula of scalars; ``identity`` determines the answers."""

    cache_key: Hashable
    lowered: jax.stages.Lowered = dataclasses.field(compare=False)
    values: Sequence[Any] = dataclasses.field(compare=False)


@functools.lru_cache(maxsize=16)
def _run_chunks_cached(program: _SummaryProgram, num_chunks: int) -> list[Any]:
    """A loss is traced several times, and a mask of 32,768 positions takes seconds to check."""
    return _run_chunks(program.lowered, program.values, num_chunks)


def _summarize_extremes(x: jax.Array, _: jax.Array) -> tuple[jax.Array, ...]:
    return x.min(), x.max(), ((x == x.min()) | (x == x.max())).all()


def _collect_leaves(
    constant: SymbolicArray, seen: dict[SymbolicArray, None]
) -> list[SymbolicArray]:
    """The values in a formula, without those that were ``seen``."""
    if constant in seen:
        return []
    seen[constant] = None
    if constant.equation is None:
        return [constant]
    return [leaf for x in constant.operands for leaf in _collect_leaves(x, seen)]


def _evaluate_compact(constant: SymbolicArray, known: dict[SymbolicArray, jax.Array]) -> jax.Array:
    """The array of a constant, with size 1 along the dims in which the program only repeats it."""
    if constant in known:
        return known[constant]
    equation, operands = constant.equation, [_evaluate_compact(x, known) for x in constant.operands]
    assert equation is not None  # all values are known
    name, shape = name_of(equation), get_shape(equation.outvars[constant.index])
    params: Any = {key: None if "sharding" in key else x for key, x in equation.params.items()}
    bind = functools.partial(equation.primitive.bind, **params)
    if name == "iota":
        others = [dim for dim in range(len(shape)) if dim != params["dimension"]]
        result = jnp.expand_dims(jax.lax.iota(params["dtype"], shape[params["dimension"]]), others)
    elif name == "broadcast_in_dim":
        new = [dim for dim in range(len(shape)) if dim not in params["broadcast_dimensions"]]
        result = jnp.expand_dims(operands[0], new)
    elif get_op_kind(equation) is OpKind.ANNOTATION:
        result = operands[constant.index]
    elif name in ("transpose", "squeeze"):
        result = bind(*operands)
    elif get_op_kind(equation) is OpKind.ELEMENTWISE:
        result = bind(*jnp.broadcast_arrays(*operands))
    else:
        result = bind(*map(jnp.broadcast_to, operands, (get_shape(x) for x in equation.invars)))
    known[constant] = result[constant.index] if isinstance(result, list | tuple) else result
    return known[constant]
