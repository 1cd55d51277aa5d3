"""PowerSGD: low-rank compression of gradient matrices, by one step of power iteration.

The workers exchange two thin factors of each matrix instead of the matrix. The rank is the first
dim of a factor, so that the long dim is contiguous. This makes XLA's CPU matmuls up to 30 times
faster, and wastes less memory in the tiles of a TPU. Leaves are not reshaped, so that a leaf that
is sharded over other mesh axes does not move: only the thin factors are summed over these axes.

A matrix M is approximated by ``P Q^T``, where P is the *left* and Q the *right* factor. A *round*
is one call of ``reduce_mean``. :func:`power_sgd` describes the algorithm.
"""

import dataclasses
import functools
import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from jdml._checks import check_int, check_number
from jdml._typing import PyTree
from jdml.communicate.branch import choose, first_branch
from jdml.communicate.buckets import joined_mean
from jdml.communicate.codecs.base import Reducer, finite
from jdml.communicate.codecs.orthogonalise import orthonormal_rows, product, unit_rows
from jdml.sharding.paths import leaves_with_paths

Axis = str | tuple[str, ...]

_WARM_START_NOISE = 1e-3
"""Length of the random vectors that are added in each round to the unit rows of the last factor."""


class MatrixView(NamedTuple):
    """A leaf of this ``shape``, viewed as a stack of matrices.

    The dims ``shape[:stack]`` count the matrices, ``shape[stack:split]`` are their rows, and the
    remaining dims their columns. Left factors are ``[*stack, rank, *rows]`` and right factors
    ``[*stack, rank, *columns]``.
    """

    shape: tuple[int, ...]
    stack: int
    split: int

    @property
    def num_matrices(self) -> int:
        return math.prod(self.shape[: self.stack])

    @property
    def num_rows(self) -> int:
        return math.prod(self.shape[self.stack : self.split])

    @property
    def num_columns(self) -> int:
        return math.prod(self.shape[self.split :])

    def right_shape(self, rank: int) -> tuple[int, ...]:
        return (*self.shape[: self.stack], rank, *self.shape[self.split :])

    def left(self, matrix: jax.Array, right: jax.Array) -> jax.Array:
        """``(M Q)^T``."""
        columns = range(self.split, len(self.shape))
        return product(right, matrix, self.stack, range(self.stack + 1, right.ndim), columns)

    def right(self, matrix: jax.Array, left: jax.Array) -> jax.Array:
        """``P^T M``."""
        rows = range(self.stack, self.split)
        return product(left, matrix, self.stack, range(self.stack + 1, left.ndim), rows)

    def outer(self, left: jax.Array, right: jax.Array) -> jax.Array:
        """``P Q^T``, in the leaf's shape."""
        return product(left, right, self.stack, [self.stack], [self.stack])


def matrix_view(path: str, shape: tuple[int, ...], stacked: tuple[str, ...]) -> MatrixView | None:
    """The view with the smallest number of rows plus columns, or ``None`` if there is no matrix.

    Args:
      path: Path of the leaf, such as ``"layers/attention/query/kernel"``.
      shape: Shape of the leaf.
      stacked: Names of path components under which the first dim of a leaf counts matrices.
    """
    stack = 1 if _is_stacked(path, stacked) else 0
    if len(shape) < stack + 2 or 0 in shape:
        return None
    views = [MatrixView(shape, stack, split) for split in range(stack + 1, len(shape))]
    return min(views, key=lambda view: view.num_rows + view.num_columns)


def _is_stacked(path: str, stacked: tuple[str, ...]) -> bool:
    """Whether the path contains one of the names, and no list index follows it."""
    parts = path.split("/")
    return any(
        part in stacked and not following.isdigit()
        for part, following in zip(parts, [*parts[1:], ""], strict=True)
    )


class PowerSgdState(NamedTuple):
    """State of :func:`power_sgd`.

    Attributes:
      steps: int32, number of rounds so far.
      residual: The approximation error for error feedback, f32, per worker; ``()`` for leaves that
        are not compressed.
      factors: The last round's right factors, f32 ``[*stack, rank, *columns]``, the same on every
        worker; ``()`` for leaves that are not compressed, and for all leaves without
        ``warm_start``.
      metrics: With ``start_step``, whether the last round was compressed.
    """

    steps: jax.Array
    residual: PyTree
    factors: PyTree
    metrics: dict[str, jax.Array]


@dataclasses.dataclass(frozen=True)
class PowerSgd(Reducer):
    """See :func:`power_sgd`."""

    rank: int
    warm_start: bool = True
    min_ratio: float = 2.0
    start_step: int = 0
    stacked: tuple[str, ...] = ("layers",)

    def __post_init__(self) -> None:
        check_int("power_sgd", "rank", self.rank, hint="4 is a good start")
        check_number("power_sgd", "min_ratio", self.min_ratio, hint="2 is the default")
        check_int("power_sgd", "start_step", self.start_step, 0)
        if not isinstance(self.stacked, tuple) or not all(_is_name(s) for s in self.stacked):
            raise ValueError(
                f"power_sgd(stacked={self.stacked!r}): expected a tuple of components of leaf "
                "paths, such as ('layers',), or () if no leaf holds several matrices."
            )
        object.__setattr__(self, "needs_key", not self.warm_start)

    def view(self, path: str, leaf: Any) -> MatrixView | None:
        """The view of a leaf as matrices; ``None`` if it is not compressed.

        Raises:
          ValueError: the leaf should be compressed, but has fewer rows or columns than the rank.
        """
        view = matrix_view(path, tuple(leaf.shape), self.stacked)
        if view is None:
            return None
        n, m = view.num_rows, view.num_columns
        if (n + m) * self.rank * self.min_ratio >= n * m:
            return None
        if self.rank > min(n, m):
            raise ValueError(
                f"power_sgd(rank={self.rank}, min_ratio={self.min_ratio}): leaf {path!r} "
                f"{list(leaf.shape)} is used as a {n} × {m} matrix, whose rank is at most "
                f"{min(n, m)}. Lower the rank, or raise min_ratio to at least 1, so that such a "
                "matrix is sent exactly."
            )
        return view

    def num_elements(self, tree: PyTree) -> int:
        """Number of f32 values in a compressed round's all-reduces, for trees like ``tree``."""
        total = 0
        for path, leaf in leaves_with_paths(tree):
            view = self.view(path, leaf)
            if view is None:
                total += math.prod(leaf.shape)
            else:
                total += view.num_matrices * self.rank * (view.num_rows + view.num_columns)
        return total

    def init(self, tree: PyTree) -> PowerSgdState:
        leaves, treedef = _flatten(tree)
        views = self._views(tree)
        residual: list[Any] = [() for _ in leaves]
        factors: list[Any] = [() for _ in leaves]
        for i, view in views.items():
            residual[i] = jnp.zeros_like(leaves[i], dtype=jnp.float32)
            factors[i] = jnp.zeros(view.right_shape(self.rank), jnp.float32)
        return PowerSgdState(
            steps=jnp.zeros((), jnp.int32),
            residual=treedef.unflatten(residual),
            factors=treedef.unflatten(factors) if self.warm_start else (),
            metrics=first_branch("power_sgd") if self.start_step else {},
        )

    def reduce_mean(
        self, tree: PyTree, state: PowerSgdState, axis: Axis, key: jax.Array | None = None
    ) -> tuple[PyTree, PowerSgdState]:
        if jax.lax.axis_size(axis) == 1:
            tree, state = self.alone(tree, state)
            return _exact_mean(tree, axis), state
        _, residual, factors, metrics = state
        compressed = functools.partial(self._round, tree, state, axis, key)
        if not self._views(tree):
            mean = _exact_mean(tree, axis)
        elif self.start_step:
            branches = lambda: (_exact_mean(tree, axis), state.residual, state.factors), compressed
            started = state.steps >= self.start_step
            (mean, residual, factors), metrics = choose("power_sgd", started, branches)
        else:
            mean, residual, factors = compressed()
        return mean, PowerSgdState(state.steps + 1, residual, factors, metrics)

    def mean_carrying(
        self,
        tree: PyTree,
        exact: jax.Array | None,
        state: PowerSgdState,
        axis: Axis,
        key: jax.Array | None,
    ) -> tuple[PyTree, PowerSgdState, jax.Array | None]:
        """Runs :meth:`reduce_mean`, and also returns the mean of the vector ``exact``, if any."""
        if exact is None:
            return *self.reduce_mean(tree, state, axis, key), None
        # Vectors are never compressed, so ``exact`` is added as an extra leaf. It is then sent
        # together with the left factors.
        factors = (state.factors, ()) if self.warm_start else ()
        state = state._replace(residual=(state.residual, ()), factors=factors)
        (mean, exact), state = self.reduce_mean((tree, exact), state, axis, key)
        factors = state.factors[0] if self.warm_start else ()
        return mean, state._replace(residual=state.residual[0], factors=factors), exact

    def alone(self, tree: PyTree, state: PowerSgdState) -> tuple[PyTree, PowerSgdState]:
        """Handles a single worker: adds the residual to ``tree``, and compresses nothing."""
        leaves, treedef = _flatten(tree)
        residuals = treedef.flatten_up_to(state.residual)
        for i in self._views(tree):
            leaves[i] = (_to_float32(leaves[i]) + residuals[i]).astype(leaves[i].dtype)
        residual = jax.tree.map(jnp.zeros_like, state.residual)
        return treedef.unflatten(leaves), state._replace(steps=state.steps + 1, residual=residual)

    def _views(self, tree: PyTree) -> dict[int, MatrixView]:
        """The views of the compressed leaves, by leaf index."""
        views = [self.view(path, leaf) for path, leaf in leaves_with_paths(tree)]
        return {i: view for i, view in enumerate(views) if view is not None}

    def _round(
        self, tree: PyTree, state: PowerSgdState, axis: Axis, key: jax.Array | None
    ) -> tuple[PyTree, PyTree, PyTree]:
        """Runs one compressed round; returns ``(mean, residual, right factors)``."""
        (leaves, treedef), views = _flatten(tree), self._views(tree)
        residuals = treedef.flatten_up_to(state.residual)
        factors = treedef.flatten_up_to(state.factors) if self.warm_start else []
        indices, matrix_views = list(views), list(views.values())
        exact_indices = [i for i in range(len(leaves)) if i not in views]
        matrices = [_to_float32(leaves[i]) + residuals[i] for i in indices]
        previous_rights = [factors[i] for i in indices] if self.warm_start else None
        rights = self._first_factors(previous_rights, matrix_views, state.steps, key)
        # First all-reduce: P = orthonormal(mean(M Q)).
        lefts = [v.left(m, q) for v, m, q in zip(matrix_views, matrices, rights, strict=True)]
        # Leaves that are not compressed are sent together with the left factors.
        averaged = joined_mean(lefts + [_to_float32(leaves[i]) for i in exact_indices], axis)
        means = dict(zip(exact_indices, averaged[len(views) :], strict=True))
        lefts = orthonormal_rows(averaged[: len(views)], [view.stack for view in matrix_views])
        # Second all-reduce: Q = mean(M^T P). The result is P Q^T.
        rights = [v.right(m, p) for v, m, p in zip(matrix_views, matrices, lefts, strict=True)]
        rights = joined_mean(rights, axis)
        approximations = [
            v.outer(p, q) for v, p, q in zip(matrix_views, lefts, rights, strict=True)
        ]
        means.update(zip(indices, approximations, strict=True))
        rounded = [means[i].astype(leaf.dtype) for i, leaf in enumerate(leaves)]
        # The residual also includes the error of rounding to the leaf's dtype.
        for i, matrix, right in zip(indices, matrices, rights, strict=True):
            residuals[i] = finite(matrix - _to_float32(rounded[i]))
            if self.warm_start:
                factors[i] = finite(right)
        new_factors = treedef.unflatten(factors) if self.warm_start else ()
        return treedef.unflatten(rounded), treedef.unflatten(residuals), new_factors

    def _first_factors(
        self,
        kept: list[jax.Array] | None,
        views: list[MatrixView],
        steps: jax.Array,
        key: jax.Array | None,
    ) -> list[jax.Array]:
        """Returns the initial right factors of a round, the same on every worker.

        ``kept`` holds the last round's factors, or is None without ``warm_start``. ``key`` is used
        only in the latter case.
        """
        if kept is not None:
            key = jax.random.fold_in(jax.random.key(0), steps)
        assert key is not None, "all_reduce_mean requires a key"
        shapes = [view.right_shape(self.rank) for view in views]
        sizes = [math.prod(shape) for shape in shapes]
        drawn = jax.lax.split(jax.random.normal(key, (sum(sizes),)), sizes)
        factors = [
            x.reshape(shape) / math.sqrt(view.num_columns)
            for x, shape, view in zip(drawn, shapes, views, strict=True)
        ]
        if kept is None:
            return factors
        # Rows of the last factor may be zero or linearly dependent: in the first round, or after a
        # gradient that is zero or has a low rank. The random part makes them independent again.
        return [
            unit_rows(old, view.stack) + _WARM_START_NOISE * fresh
            for view, old, fresh in zip(views, kept, factors, strict=True)
        ]


def power_sgd(
    rank: int,
    warm_start: bool = True,
    min_ratio: float = 2.0,
    *,
    start_step: int = 0,
    stacked: Sequence[str] = ("layers",),
) -> PowerSgd:
    """PowerSGD: sends two thin factors of each gradient matrix, with error feedback.

    The matrix of worker k is the gradient plus the last residual, ``M_k = G_k + e_k``. Each round
    takes one step of power iteration on the mean matrix: ``P = orthonormal(mean_k M_k Q)``,
    ``Q <- mean_k M_k^T P``. The result on every worker is ``D = P Q^T``, the projection of
    ``mean_k M_k`` onto the columns of P, and the new residual is ``e_k <- M_k - D``. The exact mean
    therefore equals the result plus the mean of the residuals. If the mean matrix has at most rank
    r, the result is exact.

    Use it like a codec: ``mean_gradients("data", power_sgd(4))``. The dims of a leaf are divided
    into rows and columns so that their total number is smallest: a convolution kernel
    ``[3, 3, 64, 128]`` becomes a 576 × 128 matrix. Leaves with fewer than two dims, and those that
    ``min_ratio`` excludes, are not compressed. Factors and residuals are always f32. If a matrix
    has NaN or infinity, its result is not finite, but the residual stays finite. As in the paper,
    the residual is an error of the gradient and not of the step: see
    :func:`jdml.communicate.in_step_units`.

    Args:
      rank: r, the rank of the approximation. A matrix that is compressed must have at least r rows
        and columns.
      warm_start: Whether to start from the Q of the last round, plus 0.1 % of a random matrix, so
        that the power iteration continues over the rounds. Otherwise each round starts from a new
        random Q, which needs a key.
      min_ratio: An n × m matrix is compressed only if ``(n + m) r min_ratio < n m``.
      start_step: Number of exact rounds before the first compressed one.
      stacked: Names of path components under which the first dim of a leaf counts separate
        matrices, because layers are stacked for a scan (``layers/mlp/up/kernel``
        ``[layers, n, m]``). Paths with an index after the name (``layers/0/kernel``) are not
        affected.

    State kept: an f32 residual per worker and compressed leaf, and Q, the same on every worker.

    Bytes: all-reduces of ``4 r (n + m)`` bytes per matrix, and of 4 bytes per element of a leaf
    that is not compressed, as in PyTorch's communication hook. There are two collectives, plus one
    for each uncompressed leaf with 2^20 or more elements. Thin factors are also summed over other
    mesh axes; no leaf is gathered.

    Raises:
      ValueError: an argument is out of range; on use, a matrix that should be compressed has fewer
        than ``rank`` rows or columns.

    Reference: Vogels et al., "PowerSGD: Practical Low-Rank Gradient Compression for Distributed
    Optimization", NeurIPS 2019, algorithm 1.
    """
    names = (stacked,) if isinstance(stacked, str) else tuple(stacked)
    return PowerSgd(rank, warm_start, min_ratio, start_step, names)


def _flatten(tree: PyTree) -> tuple[list[Any], Any]:
    return jax.tree.flatten(tree)


def _to_float32(x: jax.Array) -> jax.Array:
    return x.astype(jnp.float32)


def _exact_mean(tree: PyTree, axis: Axis) -> PyTree:
    leaves, treedef = _flatten(tree)
    means = treedef.unflatten(joined_mean([_to_float32(x) for x in leaves], axis))
    return jax.tree.map(lambda mean, x: mean.astype(x.dtype), means, tree)


def _is_name(x: Any) -> bool:
    return isinstance(x, str) and bool(x) and "/" not in x
