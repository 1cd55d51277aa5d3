"""Evaluates the input-independent arrays of a jaxpr, such as a causal mask, at trace time.

The attention fusion pass needs a few facts about such arrays, for example that ``where(tril(ones),
0, -1e9)`` contains only 0 and -1e9. The arrays can be huge, so this module compiles an array's
expression graph (a ``SymbolicArray``) together with a reduction, and returns only the resulting
scalars.
"""

import dataclasses
import functools
from collections.abc import Callable, Hashable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jdml.rewrite.attention.symbolic_arrays import SymbolicArray
from jdml.tracing.primitives import OpKind, get_op_kind, get_primitive_name
from jdml.tracing.walk import get_shape


class ConstantEvaluator:
    """A cache of scalar summaries of the constant arrays in one program."""

    def __init__(self) -> None:
        self._cache: dict[Hashable, Any] = {}

    def summarize(
        self,
        summary_fn: Callable[..., Any],
        constant: SymbolicArray,
        *args: Hashable,
        num_chunks: int = 1,
    ) -> list[Any]:
        """Returns ``summary_fn(array, chunk_index, *args)`` for each chunk, as Python scalars.

        ``array`` is the value of ``constant``, with its broadcast dims left at size 1. It is
        compiled together with ``summary_fn``, so only the chunk that ``summary_fn`` reads is
        computed.
        """

        def compile_and_run() -> list[Any]:
            def summarize_chunk(chunk: jax.Array, *values: jax.Array) -> Any:
                array = _evaluate_compact(constant, dict(zip(leaves, values, strict=True)))
                return summary_fn(array, chunk, *args)

            leaves = list(_collect_leaves(constant, {}))
            values = [x.value for x in leaves]
            lowered = jax.jit(summarize_chunk).lower(0, *values)
            # Only programs whose inputs are all scalars are cached across traces.
            if any(map(np.ndim, values)):
                return _run_chunks(lowered, values, num_chunks)
            cache_key = (summary_fn, args, lowered.as_text(), *(x.tobytes() for x in values))
            return _run_chunks_cached(_SummaryProgram(cache_key, lowered, values), num_chunks)

        def in_thread(has_x64: bool) -> list[Any]:
            with jax.enable_x64(has_x64):  # This setting is thread-local.
                return compile_and_run()

        key = (summary_fn, constant, args, num_chunks)
        if key not in self._cache:
            # A new thread escapes the caller's trace and mesh context. The devices of that mesh may
            # not be attached to this process.
            with ThreadPoolExecutor(1) as thread:
                has_x64 = jax.config.values["jax_enable_x64"]
                self._cache[key] = thread.submit(in_thread, has_x64).result()
        return self._cache[key]

    def find_distinct_values(self, constant: SymbolicArray) -> frozenset[Any] | None:
        """Returns the constant's distinct values, or None if it has more than two or has a NaN."""
        if constant.equation is None and np.ndim(constant.value) == 0:
            return None if np.isnan(constant.value) else frozenset({constant.value.item()})
        ((minimum, maximum, has_no_others),) = self.summarize(_summarize_extremes, constant)
        return frozenset({minimum, maximum}) if has_no_others else None


def _run_chunks(lowered: jax.stages.Lowered, values: Sequence[Any], num_chunks: int) -> list[Any]:
    compiled = lowered.compile()
    return [
        jax.tree.map(lambda x: x.item(), compiled(chunk, *values)) for chunk in range(num_chunks)
    ]


@dataclasses.dataclass(frozen=True)
class _SummaryProgram:
    """A lowered summary whose inputs are all scalars. ``cache_key`` determines its results."""

    cache_key: Hashable
    lowered: jax.stages.Lowered = dataclasses.field(compare=False)
    values: Sequence[Any] = dataclasses.field(compare=False)


@functools.lru_cache(maxsize=16)
def _run_chunks_cached(program: _SummaryProgram, num_chunks: int) -> list[Any]:
    """Runs a summary, caching the result across traces.

    A loss is traced several times, and checking a mask of 32,768 positions takes seconds.
    """
    return _run_chunks(program.lowered, program.values, num_chunks)


def _summarize_extremes(x: jax.Array, _: jax.Array) -> tuple[jax.Array, ...]:
    """Returns the minimum, the maximum, and whether every element equals one of the two."""
    return x.min(), x.max(), ((x == x.min()) | (x == x.max())).all()


def _collect_leaves(
    constant: SymbolicArray, seen: dict[SymbolicArray, None]
) -> list[SymbolicArray]:
    """Returns the concrete leaves of an expression graph, skipping the nodes in ``seen``."""
    if constant in seen:
        return []
    seen[constant] = None
    if constant.equation is None:
        return [constant]
    return [leaf for x in constant.operands for leaf in _collect_leaves(x, seen)]


def _evaluate_compact(constant: SymbolicArray, known: dict[SymbolicArray, jax.Array]) -> jax.Array:
    """Evaluates a constant, leaving the dims along which it is only broadcast at size 1.

    ``known`` memoizes the results, and must initially contain all leaves.
    """
    if constant in known:
        return known[constant]
    equation = constant.equation
    operands = [_evaluate_compact(x, known) for x in constant.operands]
    assert equation is not None  # Leaves are already in ``known``.
    name, shape = get_primitive_name(equation), get_shape(equation.outvars[constant.index])
    params: Any = {key: None if "sharding" in key else x for key, x in equation.params.items()}
    bind = functools.partial(equation.primitive.bind, **params)
    if name == "iota":
        others = [dim for dim in range(len(shape)) if dim != params["dimension"]]
        result = jnp.expand_dims(jax.lax.iota(params["dtype"], shape[params["dimension"]]), others)
    elif name == "broadcast_in_dim":
        added_dims = [dim for dim in range(len(shape)) if dim not in params["broadcast_dimensions"]]
        result = jnp.expand_dims(operands[0], added_dims)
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
