"""The optimization problem of fitting a linear model, as a pytree for all solvers."""

import operator
from collections.abc import Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import numpy.typing as npt

from jdml.models.linear.losses import Loss
from jdml.models.linear.penalties import Penalty
from jdml.models.linear.rows import Rows, as_rows


class Weights(NamedTuple):
    """Parameters of a linear model.

    Attributes:
      w: ``[d]`` or ``[d, outputs]``.
      b: ``[]`` or ``[outputs]``; None without an intercept.
    """

    w: jax.Array
    b: jax.Array | None = None


class LinearProblem:
    """``P(w, b) = Σ_i s_i φ(x_iᵀ w + b, y_i) / Σ_i s_i + R(w)``; the intercept is not penalized.

    A problem is a pytree whose leaves are data, labels, weights and the strengths of the penalty. A
    jitted function of a problem is therefore compiled only once for problems of the same shape.

    Args:
      rows: X ``[n, d]``: an array, a SciPy sparse matrix, or a result of ``as_rows``.
      y: Labels ``[n]`` that the loss supports.
      loss: φ.
      penalty: R.
      sample_weight: s ``[n]``, >= 0 and not all 0; by default ones.
      intercept: Whether the model has an intercept b. X needs no column of ones for it.
      class_weight: A factor for the weights of each label, or "balanced" for
        ``n / (labels · count)``.

    Raises:
      ValueError: the shapes do not match, the loss does not support the labels, weights are out of
        range, or ``as_rows`` raises an error.
    """

    def __init__(
        self,
        rows: Any,
        y: npt.ArrayLike,
        loss: Loss,
        penalty: Penalty,
        sample_weight: npt.ArrayLike | None = None,
        intercept: bool = False,
        *,
        class_weight: Mapping[Any, float] | str | None = None,
    ):
        self.rows: Rows = as_rows(rows)
        n = self.rows.shape[0]
        labels = np.asarray(y)
        if labels.shape != (n,):
            raise ValueError(
                f"y has shape {labels.shape}; expected ({n},), one label for each row."
            )
        loss.check_labels(labels)
        self.loss = loss
        self.penalty = penalty
        self.intercept = bool(intercept)
        dtype = self.rows.dtype if loss.num_outputs is None else np.int32
        self.y = jnp.asarray(labels.astype(dtype))
        weight = checked_sample_weight(sample_weight, n)
        if class_weight is not None:
            weight = weight * _class_weight(class_weight, labels)
            if not weight.any():
                raise ValueError("with this class_weight, no sample has a weight above 0.")
        # The weights are normalized to a mean of 1 (in f64), so that sums only need a division by
        # n.
        self.sample_weight = jnp.asarray((weight * (n / weight.sum())).astype(self.rows.dtype))

    def replace(self, **parts: Any) -> LinearProblem:
        """A copy with other attributes, without checks; ``sample_weight`` must have a mean of 1."""
        new = object.__new__(LinearProblem)
        for name in _LEAVES + _STATIC:
            setattr(new, name, parts.pop(name, getattr(self, name)))
        if parts:
            raise ValueError(f"replace: the problem has no part {sorted(parts)}.")
        return new

    @property
    def num_samples(self) -> int:
        return self.rows.shape[0]

    @property
    def dtype(self) -> Any:
        return self.rows.dtype

    def init(self) -> Weights:
        """Initial parameters, all zero."""
        outputs = () if self.loss.num_outputs is None else (self.loss.num_outputs,)
        b = jnp.zeros(outputs, self.dtype) if self.intercept else None
        return Weights(jnp.zeros((self.rows.shape[1], *outputs), self.dtype), b)

    def margins(self, params: Weights) -> jax.Array:
        """``X w + b``, ``[n]`` or ``[n, outputs]``."""
        return with_intercept(self.rows.matvec(params.w), params.b)

    def pull(self, v: jax.Array) -> Weights:
        """``(Xᵀ v, Σ_i v_i)``, the transpose of ``margins``; ``v`` has the shape of the margins."""
        return Weights(self.rows.rmatvec(v), jnp.sum(v, axis=0) if self.intercept else None)

    def loss_at(self, margins: jax.Array) -> jax.Array:
        """``Σ_i s_i φ(a_i, y_i) / Σ_i s_i``."""
        return jnp.mean(self.sample_weight * self.loss.value(margins, self.y))

    def slopes(self, margins: jax.Array) -> jax.Array:
        """The gradient of ``loss_at``, in the margins' shape."""
        slopes = self.loss.derivative(margins, self.y)
        return scale_rows(self.sample_weight / self.num_samples, slopes)

    def value(self, params: Weights) -> jax.Array:
        """``P(w, b)``."""
        return self.loss_at(self.margins(params)) + self.penalty.value(params.w)

    def loss_and_gradient(self, params: Weights) -> tuple[jax.Array, Weights]:
        """The mean loss and its gradient, without the penalty R."""
        margins = self.margins(params)
        return self.loss_at(margins), self.pull(self.slopes(margins))

    def value_and_gradient(self, params: Weights) -> tuple[jax.Array, Weights]:
        """``P`` and its gradient; the penalty must be smooth."""
        value, gradient = self.loss_and_gradient(params)
        whole = gradient._replace(w=gradient.w + self.penalty.gradient(params.w))
        return value + self.penalty.value(params.w), whole

    def curvature_product(self, margins: jax.Array, change: Weights) -> Weights:
        """The Hessian of the mean loss, at these margins, times ``change``."""

        def bend(moved: jax.Array, margins: jax.Array, y: jax.Array, weight: jax.Array):
            """Maps ``moved = X @ change.w`` to the resulting change of ``slopes``."""
            moved = self.loss.curvature_product(margins, y, with_intercept(moved, change.b))
            return scale_rows(weight / self.num_samples, moved)

        per_sample = margins, self.y, self.sample_weight
        # streamed data needs only one pass for both products
        if hasattr(self.rows, "there_and_back"):
            w, total = self.rows.there_and_back(change.w, bend, *per_sample)
            return Weights(w, total if self.intercept else None)
        return self.pull(bend(self.rows.matvec(change.w), *per_sample))

    def hessian(self, margins: jax.Array) -> jax.Array:
        """The mean loss's Hessian at these margins, ``(1/n) Σ_i s_i [x_i; 1] φ''_i [x_i; 1]ᵀ``.

        Returns:
          ``[p, p]``, in the order of ``jax.flatten_util.ravel_pytree(params)``: first w (all
          outputs of the first feature, then of the second, …), then b.
        """
        scale = self.sample_weight / self.num_samples
        curvature = self.loss.curvature(margins, self.y)
        if self.loss.num_outputs is None:
            weights = scale * curvature
            h_ww = self.rows.gram(weights)
            h_wb, h_bb = self.rows.rmatvec(weights)[:, None], jnp.sum(weights)[None, None]
        else:
            weights = scale[:, None, None] * curvature
            h_ww = _blocks(self.rows, weights)
            n, outputs, _ = weights.shape
            # The mixed second derivatives with respect to w and b, [d · outputs, outputs].
            h_wb = self.rows.rmatvec(weights.reshape(n, outputs**2)).reshape(-1, outputs)
            h_bb = jnp.sum(weights, axis=0)
        return jnp.block([[h_ww, h_wb], [h_wb.T, h_bb]]) if self.intercept else h_ww

    def prox(self, params: Weights, step: jax.Array | float) -> Weights:
        """Applies the proximal operator of R to w; b does not change."""
        return params._replace(w=self.penalty.prox(params.w, step))


_LEAVES = ("rows", "y", "sample_weight", "penalty")
_STATIC = ("loss", "intercept")


def _unflatten(static, leaves) -> LinearProblem:
    problem = object.__new__(LinearProblem)
    for name, part in zip(_LEAVES + _STATIC, (*leaves, *static), strict=True):
        setattr(problem, name, part)
    return problem


_leaves, _static = operator.attrgetter(*_LEAVES), operator.attrgetter(*_STATIC)
jax.tree_util.register_pytree_node(LinearProblem, lambda x: (_leaves(x), _static(x)), _unflatten)


def with_intercept(products: jax.Array, b: jax.Array | None) -> jax.Array:
    return products if b is None else products + b


def scale_rows(weights: jax.Array, v: jax.Array) -> jax.Array:
    return weights.reshape(weights.shape + (1,) * (v.ndim - 1)) * v


def checked_sample_weight(weight: npt.ArrayLike | None, n: int) -> np.ndarray:
    """Converts sample weights to f64 ``[n]``, ones for None; raises ``ValueError`` if invalid."""
    if weight is None:
        return np.ones(n)
    values = np.asarray(weight)
    if values.shape != (n,):
        raise ValueError(
            f"sample_weight has shape {values.shape}; expected ({n},), one weight for each row."
        )
    if values.dtype.kind not in "biuf":
        raise ValueError(f"sample_weight has dtype {values.dtype}; expected numbers.")
    values = values.astype(np.float64)
    bad = np.flatnonzero(~(np.isfinite(values) & (values >= 0)))
    if bad.size:
        raise ValueError(
            f"sample_weight of rows {', '.join(map(str, bad[:10]))} is not a number >= 0."
        )
    if not values.any():
        raise ValueError("sample_weight is zero for all rows; expected some above 0.")
    return values


def _class_weight(weights: Mapping[Any, float] | str, labels: np.ndarray) -> np.ndarray:
    classes, class_indices, counts = np.unique(labels, return_inverse=True, return_counts=True)
    if isinstance(weights, str):
        if weights != "balanced":
            raise ValueError(f'class_weight={weights!r}; expected "balanced" or a dict.')
        return (len(labels) / (len(classes) * counts))[class_indices]
    unknown = [label for label in weights if label not in classes]
    if unknown:
        raise ValueError(
            f"class_weight names {unknown}, which are not labels; "
            f"the labels are {classes.tolist()}."
        )
    factors = np.array([weights.get(label, 1.0) for label in classes.tolist()], np.float64)
    if not (np.isfinite(factors) & (factors >= 0)).all():
        raise ValueError(f"class_weight={dict(weights)}: expected numbers >= 0.")
    return factors[class_indices]


def _blocks(rows: Any, weights: jax.Array) -> jax.Array:
    """The second derivatives with respect to w, ``[d K, d K]``, from curvatures ``[n, K, K]``.

    It computes one Gram matrix for each pair of outputs.
    """
    d, outputs = rows.shape[1], weights.shape[1]
    i, j = jnp.triu_indices(outputs)
    grams = jax.lax.map(rows.gram, weights[:, i, j].T)
    gram_index = jnp.zeros((outputs, outputs), jnp.int32)
    pairs = jnp.arange(len(i), dtype=jnp.int32)
    gram_index = gram_index.at[i, j].set(pairs).at[j, i].set(pairs)
    # By symmetry, the output pairs (i, j) and (j, i) share one Gram matrix.
    return grams[gram_index].transpose(2, 0, 3, 1).reshape(d * outputs, d * outputs)
