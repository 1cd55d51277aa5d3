"""Evaluates the input-independent arrays of a jaxpr, such as a causal mask, at trace time.

The attention fusion pass needs a few facts about such arrays, for example that
``where(tril(ones), 0, -1e9)`` contains only 0 and -1e9. The arrays can be huge, so this module
compiles an array's expression graph (a ``SymbolicArray``) together with a reduction, and runs it on
one chunk of columns at a time. If ``diagonals`` proves that each diagonal has a single value, it
reads only enough chunks to meet every diagonal: two for a square mask of any size.
"""

import dataclasses
import functools
from collections.abc import Callable, Hashable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NamedTuple

import jax
import numpy as np

from jdml.compiler.analysis.symbolic_arrays import SymbolicArray
from jdml.compiler.loss_passes.attention.constant_chunks import ChunkEvaluator
from jdml.compiler.loss_passes.attention.diagonals import has_constant_diagonals

_PAIRS_AT_ONCE = 2**20
"""The number of (row, column) pairs in a chunk. Each pair needs up to 16 bytes."""


class ConstantMatrix(NamedTuple):
    """A constant array, seen as a batch of matrices.

    Attributes:
      array: The constant.
      num_rows, num_columns: The shape of a matrix.
      row_dim, column_dim: The array's dims for these. None means that it is broadcast along the
        rows or columns, or that they are merged with another dim.
      has_merged_dims: Whether the rows or the columns are merged with another dim.
    """

    array: SymbolicArray
    num_rows: int = 1
    num_columns: int = 1
    row_dim: int | None = None
    column_dim: int | None = None
    has_merged_dims: bool = False

    @property
    def chunk_size(self) -> int:
        """The number of columns in a chunk."""
        return min(self.num_columns, max(1, _PAIRS_AT_ONCE // self.num_rows))


class ConstantEvaluator:
    """A cache of summaries of the constant arrays in one program."""

    def __init__(self) -> None:
        self._compile_summary = functools.cache(functools.partial(_outside_trace, _compile_summary))
        self._has_constant_diagonals = functools.cache(has_constant_diagonals)

    def summarize(
        self, summary_fn: Callable[..., Any], matrix: ConstantMatrix, *args: Hashable
    ) -> Iterator[Any]:
        """Yields ``summary_fn(chunk, first_column, *args)`` for each chunk, as NumPy arrays.

        Together, the chunks contain every value that occurs on each diagonal, and they may overlap.
        Their broadcast dims have size 1. Without a ``column_dim``, a chunk is the whole array.
        """
        summarize_chunk = self._compile_summary(summary_fn, matrix, *args)
        step = matrix.chunk_size
        last = matrix.num_columns - step
        # The last chunk comes first, so that a caller who looks for padding can stop early.
        yield summarize_chunk(last)
        if last > step and self.has_constant_diagonals(matrix):
            step += matrix.num_rows - 1  # A chunk meets this many diagonals.
        yield from map(summarize_chunk, range(0, last, step))

    def has_constant_diagonals(self, matrix: ConstantMatrix) -> bool:
        """Checks whether each diagonal provably has a single value."""
        if matrix.has_merged_dims:
            return False
        dims = tuple(dim for dim in (matrix.row_dim, matrix.column_dim) if dim is not None)
        return self._has_constant_diagonals(matrix.array, dims, _evaluate)

    def find_distinct_values(self, constant: SymbolicArray) -> frozenset[Any] | None:
        """Returns the constant's distinct values, or None if it has more than two or has a NaN."""
        if constant.equation is None and np.ndim(constant.value) == 0:
            return None if np.isnan(constant.value) else frozenset({constant.value.item()})
        matrix, shape = ConstantMatrix(constant), constant.aval.shape
        if sum(size > 1 for size in shape) >= 2:
            # Any two dims give the same result. In a huge mask, the positions are the longest.
            *_, rows, columns = sorted(range(len(shape)), key=lambda dim: shape[dim])
            matrix = ConstantMatrix(constant, shape[rows], shape[columns], rows, columns)
        values: set[Any] = set()
        for minimum, maximum, has_no_others in self.summarize(_summarize_extremes, matrix):
            values |= {minimum.item(), maximum.item()}
            if len(values) > 2 or not has_no_others:
                return None
        return frozenset(values)


def _evaluate(constant: SymbolicArray) -> np.ndarray:
    """Returns the value of a small constant, with its broadcast dims at size 1."""
    if constant.equation is None:
        return np.asarray(constant.value, constant.aval.dtype)
    return _outside_trace(_compile_summary, lambda x, _: x, ConstantMatrix(constant))(0)


def _outside_trace[T](function: Callable[..., T], *args: Any) -> T:
    """Calls the function in a new thread, which escapes the caller's trace and mesh context.

    The devices of that mesh may not be attached to this process.
    """

    def in_thread(has_x64: bool) -> T:
        with jax.enable_x64(has_x64):  # This setting is thread-local.
            return function(*args)

    with ThreadPoolExecutor(1) as thread:
        return thread.submit(in_thread, jax.config.values["jax_enable_x64"]).result()


def _compile_summary(
    summary_fn: Callable[..., Any], matrix: ConstantMatrix, *args: Hashable
) -> Callable[[int], Any]:
    """Returns a memoized function from the first column of a chunk to its summary."""

    def summarize_chunk(start: jax.Array, *values: jax.Array) -> Any:
        chunks = ChunkEvaluator(dict(zip(leaves, values, strict=True)), start, matrix.chunk_size)
        return summary_fn(chunks.evaluate(matrix.array, matrix.column_dim), start, *args)

    leaves = _collect_leaves(matrix.array, {})
    values = [x.value for x in leaves]
    lowered = jax.jit(summarize_chunk, keep_unused=True).lower(0, *values)
    # The cache across traces must not keep a matrix alive.
    if any(np.ndim(x) > 1 for x in values):
        return _compile_program(_SummaryProgram(None, lowered, jax.device_put(values)))
    values = [np.array(x.value, x.aval.dtype) for x in leaves]
    cache_key = (lowered.as_text(), *(x.tobytes() for x in values))
    return _compile_program_cached(_SummaryProgram(cache_key, lowered, values))


@dataclasses.dataclass(frozen=True)
class _SummaryProgram:
    """A lowered summary with its inputs. ``cache_key`` determines its results."""

    cache_key: Hashable
    lowered: jax.stages.Lowered = dataclasses.field(compare=False)
    values: Sequence[Any] = dataclasses.field(compare=False)


def _compile_program(program: _SummaryProgram) -> Callable[[int], Any]:
    compiled = program.lowered.compile()
    return functools.cache(
        lambda start: jax.device_get(_outside_trace(compiled, start, *program.values))
    )


# A loss is traced several times, and each trace has the same masks.
_compile_program_cached = functools.lru_cache(maxsize=16)(_compile_program)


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
