"""The operations that move data along a dim, with random settings, for ``move_programs``.

Each acts on dim 0 of arrays with two dims. Its NumPy reference also accepts a third dim.
"""

import dataclasses
import itertools

import jax
import jax.numpy as jnp
import numpy as np

from tests.one_device.layers import short_repr

NUM_COLUMNS = 2
INDEX_TYPES = ["int32", "uint32", "constant"]


class Move:
    """A function ``move(zero, *operands)``, where ``zero`` is an index that XLA does not know.

    Each subclass is a dataclass with a method ``draw(draws, draw_rows)``. It defines ``apply`` for
    both ``numpy`` and ``jax.numpy``, or else ``__call__`` and ``reference``.
    """

    def __init_subclass__(cls):
        dataclasses.dataclass(cls, frozen=True, repr=False)

    __repr__ = short_repr

    @property
    def operand_rows(self):
        return (self.rows,)

    def __call__(self, zero, *operands):
        return self.apply(jnp, *operands)

    def reference(self, *operands):
        return self.apply(np, *operands)


def _draw_distance(draws, rows):
    """Nothing, the few rows of a halo, or up to ``rows``."""
    return draws.choice([0, min(draws.randint(1, 3), rows), draws.randint(0, rows)])


def _draw_range(draws, rows):
    """A range that lacks a few rows, has only a few rows, or is arbitrary."""
    length = draws.choice([rows - _draw_distance(draws, rows - 1), draws.randint(1, min(rows, 5))])
    slack = rows - length
    start = draws.choice([0, slack, draws.randint(0, slack), draws.randint(0, slack)])
    return start, start + length


def _convert_indices(indices, index_type, zero):
    return indices if index_type == "constant" else (indices + zero).astype(index_type)


def _pad(x, before, after, interior, value):
    """``lax.pad`` of dim 0 in NumPy."""
    dilated_rows = (len(x) - 1) * (interior + 1) + 1
    start = max(before, 0)
    padded = np.full((start + dilated_rows + max(after, 0), *x.shape[1:]), value, x.dtype)
    padded[start : start + dilated_rows : interior + 1] = x
    return padded[start - before : start + dilated_rows + after]


class Slice(Move):
    rows: int
    start: int
    stop: int
    stride: int = 1

    @classmethod
    def draw(cls, draws, draw_rows):
        rows = draw_rows()
        return cls(rows, *_draw_range(draws, rows), draws.choice([1, 1, 1, 2, 2, 3, 5]))

    def __call__(self, zero, x):
        return jax.lax.slice_in_dim(x, self.start, self.stop, self.stride)

    def reference(self, x):
        return x[self.start : self.stop : self.stride]


class Pad(Move):
    """``lax.pad``, which can also crop and dilate."""

    rows: int
    before: int
    after: int
    interior: int = 0

    @classmethod
    def draw(cls, draws, draw_rows):
        rows = draw_rows()
        interior = draws.choice([0, 0, 0, 1, 1, 2])
        ends = []
        for _ in range(2):
            distance = _draw_distance(draws, draws.choice([rows, draw_rows()]))
            ends.append(draws.choice([distance, distance, -min(distance, (rows - 1) // 2)]))
        if draws.random() < 0.2:  # a shift
            ends[0] = draws.choice([-1, 1]) * _draw_distance(draws, rows - 1)
            ends[1] = -ends[0]
        return cls(rows, *ends, interior)

    def __call__(self, zero, x):
        return jax.lax.pad(x, np.float32(-7), [(self.before, self.after, self.interior), (0, 0, 0)])

    def reference(self, x):
        return _pad(x, self.before, self.after, self.interior, -7)


class Extend(Move):
    """``jnp.pad`` in a mode that copies rows."""

    rows: int
    mode: str
    before: int
    after: int

    @classmethod
    def draw(cls, draws, draw_rows):
        rows = max(draw_rows(), 4)
        mode = draws.choice(["wrap", "reflect", "symmetric", "edge"])
        return cls(rows, mode, draws.randint(0, 3), draws.randint(1, 3))

    def apply(self, numpy, x):
        return numpy.pad(x, [(self.before, self.after), *[(0, 0)] * (x.ndim - 1)], self.mode)


class Concatenate(Move):
    """Its gradient is a ``split``."""

    rows: tuple[int, ...]

    @classmethod
    def draw(cls, draws, draw_rows):
        others = [draws.choice([1, 2, 3, draw_rows()]) for _ in range(draws.randint(1, 2))]
        others.insert(draws.randint(0, len(others)), draw_rows())
        return cls(tuple(others))

    @property
    def operand_rows(self):
        return self.rows

    def apply(self, numpy, *operands):
        return numpy.concatenate(operands)


class Rearrange(Move):
    """A flip, or a roll, repetition or tiling by ``amount``."""

    rows: int
    kind: str
    amount: int = 0

    @classmethod
    def draw(cls, draws, draw_rows):
        rows = draw_rows()
        kind = draws.choice(["flip", "flip", "roll", "roll", "repeat", "tile"])
        amounts = {"flip": 0, "roll": draws.choice([-1, 1]) * (_draw_distance(draws, rows) or 1)}
        return cls(rows, kind, amounts.get(kind, draws.randint(2, 3)))

    def apply(self, numpy, x):
        if self.kind == "flip":
            return numpy.flip(x, 0)
        if self.kind == "tile":
            return numpy.tile(x, (self.amount, *[1] * (x.ndim - 1)))
        return getattr(numpy, self.kind)(x, self.amount, 0)


class Reshape(Move):
    """Splits or merges the rows, by way of a shape with three dims."""

    rows: int
    shape: tuple[int, int, int]

    @classmethod
    def draw(cls, draws, draw_rows):
        rows = draw_rows() * draws.choice([1, 1, 2, 3])
        size = rows * NUM_COLUMNS
        first = draws.choice([n for n in range(1, size + 1) if size % n == 0])
        second = draws.choice([n for n in range(1, size + 1) if size // first % n == 0])
        return cls(rows, (first, second, size // first // second))

    def apply(self, numpy, x):
        return x.reshape(*self.shape, *x.shape[2:])


class DynamicSlice(Move):
    rows: int
    start: int
    stop: int
    is_constant: bool = False

    @classmethod
    def draw(cls, draws, draw_rows):
        rows = draw_rows()
        return cls(rows, *_draw_range(draws, rows), draws.random() < 0.3)

    def __call__(self, zero, x):
        start = self.start if self.is_constant else self.start + zero
        return jax.lax.dynamic_slice_in_dim(x, start, self.stop - self.start)

    def reference(self, x):
        return x[self.start : self.stop]


class Update(Move):
    """Updates a range from a ``"dynamic"`` or ``"constant"`` start, or by ``x.at[a:b].<kind>``."""

    rows: int
    start: int
    stop: int
    kind: str

    @classmethod
    def draw(cls, draws, draw_rows):
        rows = draw_rows()
        kind = draws.choice(["dynamic", "constant", "set", "add"])
        return cls(rows, *_draw_range(draws, rows), kind)

    @property
    def operand_rows(self):
        return self.rows, self.stop - self.start

    def __call__(self, zero, x, update):
        if self.kind in ("set", "add"):
            return getattr(x.at[self.start : self.stop], self.kind)(update)
        start = self.start if self.kind == "constant" else self.start + zero
        return jax.lax.dynamic_update_slice_in_dim(x, update, start, 0)

    def reference(self, x, update):
        if self.kind == "add":
            update = update + x[self.start : self.stop]
        return np.concatenate([x[: self.start], update, x[self.stop :]])


class Gather(Move):
    """Reads rows at random indices, for all columns or for each. Its gradient is a scatter."""

    rows: int
    num_indices: int
    is_batched: bool = False
    index_type: str = "int32"

    @classmethod
    def draw(cls, draws, draw_rows):
        num_indices = draws.choice([1, draw_rows(), draw_rows()])
        return cls(draw_rows(), num_indices, draws.random() < 0.3, draws.choice(INDEX_TYPES))

    @property
    def indices(self):
        shape = (self.num_indices, NUM_COLUMNS) if self.is_batched else self.num_indices
        return np.random.default_rng(self.rows).integers(self.rows, size=shape, dtype=np.int32)

    def __call__(self, zero, x):
        indices = _convert_indices(self.indices, self.index_type, zero)
        return jnp.take_along_axis(x, indices, 0) if self.is_batched else jnp.take(x, indices, 0)

    def reference(self, x):
        return x[self.indices, np.arange(NUM_COLUMNS)] if self.is_batched else x[self.indices]


class Scatter(Move):
    """Combines rows with updates at distinct random indices, by ``x.at[indices].<kind>``."""

    rows: int
    num_indices: int
    kind: str
    index_type: str = "int32"

    @classmethod
    def draw(cls, draws, draw_rows):
        num_indices, rows = sorted([draws.choice([1, draw_rows(), draw_rows()]), draw_rows()])
        kind = draws.choice(["set", "add", "subtract", "max"])
        return cls(rows, num_indices, kind, draws.choice(INDEX_TYPES))

    @property
    def operand_rows(self):
        return self.rows, self.num_indices

    @property
    def indices(self):
        return np.random.default_rng(self.rows).permutation(self.rows)[: self.num_indices]

    def __call__(self, zero, x, updates):
        indices = _convert_indices(self.indices, self.index_type, zero)
        return getattr(x.at[indices], self.kind)(updates, unique_indices=True)

    def reference(self, x, updates):
        combine = {"add": np.add, "subtract": np.subtract, "max": np.maximum}.get(self.kind)
        result = x.copy()
        result[self.indices] = combine(x[self.indices], updates) if combine else updates
        return result


class Accumulate(Move):
    """A cumulative sum or maximum, or a sort. The maximum's gradient is an associative scan."""

    rows: int
    kind: str

    @classmethod
    def draw(cls, draws, draw_rows):
        return cls(draw_rows(), draws.choice(["cumsum"] * 4 + ["sort"] * 3 + ["cummax"]))

    def __call__(self, zero, x):
        return jax.lax.cummax(x) if self.kind == "cummax" else self.apply(jnp, x)

    def apply(self, numpy, x):
        if self.kind == "cummax":
            return np.maximum.accumulate(x)
        return getattr(numpy, self.kind)(x, axis=0)


class Window(Move):
    """Max or sum pooling, whose gradients are a ``select_and_scatter`` and a padded window."""

    rows: int
    kind: str
    window: int
    stride: int
    padding: tuple[int, int] = (0, 0)
    dilation: int = 1

    @classmethod
    def draw(cls, draws, draw_rows):
        window = draws.choice([1, 2, 2, 3, 3, 4, 5, 7])
        stride = draws.choice([1, 2, 3, window, window])
        # JAX has no gradient for max pooling with dilation.
        kind, dilation = draws.choice([("max", 1), ("max", 1), ("sum", 1), ("sum", 2)])
        padding = draws.choice([(0, 0), *[(draws.randrange(window), draws.randrange(window))] * 2])
        return cls(max(draw_rows(), window * dilation), kind, window, stride, padding, dilation)

    def __call__(self, zero, x):
        start, combine = (-np.inf, jax.lax.max) if self.kind == "max" else (0.0, jax.lax.add)
        settings = (self.window, 1), (self.stride, 1), (self.padding, (0, 0))
        return jax.lax.reduce_window(x, start, combine, *settings, None, (self.dilation, 1))

    def reference(self, x):
        padded = _pad(x, *self.padding, 0, -np.inf if self.kind == "max" else 0)
        extent = (self.window - 1) * self.dilation + 1
        windows = np.lib.stride_tricks.sliding_window_view(padded, extent, axis=0)
        return getattr(np, self.kind)(windows[:: self.stride, ..., :: self.dilation], axis=-1)


MOVES = {move.__name__.lower(): move for move in Move.__subclasses__()}


def compute_reference(move, operands, cotangent):
    """Returns the operands' gradients and the result, from NumPy.

    The operands hold distinct integers, and all moves are piecewise linear. So a difference
    quotient with a step below 1 is exact.
    """
    result = move.reference(*operands)
    stacked = np.concatenate(operands)
    steps = np.eye(stacked.size, dtype=np.float32).reshape(*stacked.shape, -1) / 2
    boundaries = list(itertools.accumulate(move.operand_rows))[:-1]
    stepped = move.reference(*np.split(stacked[..., None] + steps, boundaries))
    jacobian = 2 * (stepped - result[..., None]).reshape(result.size, -1)
    gradient = np.einsum("i,ij", cotangent.ravel(), jacobian).reshape(stacked.shape)
    return *np.split(gradient, boundaries), result
