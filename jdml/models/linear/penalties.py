"""Penalties and constraints on the weights of a linear model, ``R(w)``.

Each penalty is a frozen object and a pytree whose strengths are leaves, so that problems with
different strengths share one compiled program. A constraint is a penalty that is 0 where it holds
and infinite elsewhere; its proximal operator is the projection. The projections are those of Optax.

Reference: Parikh & Boyd, "Proximal Algorithms", 2014, chapter 6.
"""

import dataclasses
import math
from typing import ClassVar, dataclass_transform

import jax
import jax.numpy as jnp
import numpy as np
from optax import projections

from jdml._checks import check_number


class Penalty:
    """Base class of penalties; ``w`` is an array of any shape.

    Attributes:
      name: Name of the factory function.
      smooth: Whether it is differentiable everywhere.
      separable: Whether it is a sum over elements, as coordinate methods need it.
      constraint: Whether it is a constraint; constraints have ``project`` and ``lmo``.
    """

    name: ClassVar[str]
    smooth: ClassVar[bool] = False
    separable: ClassVar[bool] = True
    constraint: ClassVar[bool] = False

    @property
    def strong_convexity(self) -> jax.Array | float:
        """The largest μ for which ``R - μ/2 |w|²`` is convex; per weight after ``rescaled``."""
        return 0.0

    def rescaled(self, scales: np.ndarray) -> Penalty:
        """The penalty ``v -> R(v / scales)``, for columns of X that were divided by ``scales``.

        ``scales`` is positive, has the dtype of w and broadcasts to its shape. The result has one
        strength per weight, which only primal methods support.
        """
        raise ValueError(f"{self.name} cannot be rescaled; expected l1, l2, elastic_net or none.")

    def of_weight(self, index: jax.Array) -> Penalty:
        """The term of a ``separable`` penalty for one weight of a vector w."""

        def select(strength: jax.Array) -> jax.Array:
            if jnp.ndim(strength) == 0:
                return strength
            return jax.lax.dynamic_index_in_dim(strength, index, keepdims=False)

        return jax.tree.map(select, self)

    def value(self, w: jax.Array) -> jax.Array:
        """``R(w)``, a scalar."""
        raise NotImplementedError

    def gradient(self, w: jax.Array) -> jax.Array:
        """``∇R(w)``; raises an error unless ``smooth``."""
        raise ValueError(f"{self.name} has no gradient; use a method with proximal steps.")

    def prox(self, v: jax.Array, step: jax.Array | float) -> jax.Array:
        """``argmin_z R(z) + |z - v|² / 2 step``.

        If ``separable``, ``step`` may be an array of the same shape as ``v``.
        """
        raise NotImplementedError

    def conjugate(self, u: jax.Array) -> jax.Array:
        """``R*(u) = sup_w <u, w> - R(w)``, a scalar; it may be infinite."""
        raise NotImplementedError

    def project(self, v: jax.Array) -> jax.Array:
        """The nearest point at which the constraint holds."""
        raise ValueError(f"{self.name} is not a constraint; use its prox.")

    def lmo(self, gradient: jax.Array) -> jax.Array:
        """``argmin_s <gradient, s>`` over the constraint set (linear minimization oracle)."""
        raise ValueError(
            f"{self.name} is not a constraint, so it has no linear minimization oracle."
        )


@dataclass_transform(frozen_default=True)
def _pytree(cls):
    """Makes a class a frozen dataclass and a pytree with its fields as leaves."""
    cls = dataclasses.dataclass(frozen=True)(cls)
    names = [field.name for field in dataclasses.fields(cls)]
    # With ``register_dataclass``, classes that have equally many fields have equal structures, and
    # when their hashes collide, jit runs the program of another penalty. So the class is metadata.
    jax.tree_util.register_pytree_with_keys(
        cls,
        lambda self: ([(jax.tree_util.GetAttrKey(n), getattr(self, n)) for n in names], cls),
        lambda kind, leaves: kind(*leaves),
    )
    return cls


class _ElasticNet(Penalty):
    """``R = l1 |w|_1 + l2/2 |w|²``. Subclasses make each strength a field, or fix it at 0."""

    l1: float | jax.Array
    l2: float | jax.Array

    @property
    def strong_convexity(self):
        return self.l2

    def rescaled(self, scales):
        strengths = {"l1": self.l1 / scales, "l2": self.l2 / scales / scales}
        return type(self)(**{name: jnp.asarray(strengths[name]) for name in vars(self)})

    def value(self, w):
        return jnp.sum(self.l1 * jnp.abs(w)) + jnp.sum(self.l2 / 2 * w * w)

    def prox(self, v, step):
        # Soft thresholding of v is v minus its projection onto a box (Moreau's identity).
        clipped = projections.projection_box(v, -step * self.l1, step * self.l1)
        return ((v - clipped) / (1 + step * self.l2)).astype(v.dtype)

    def conjugate(self, u):
        # For l2 = 0 the quotient is 0/0 if |u| <= l1, which must give 0, and infinite otherwise.
        over = jnp.maximum(jnp.abs(u) - self.l1, 0)
        return jnp.sum(jnp.where(over > 0, over**2 / (2 * self.l2), 0.0))


@_pytree
class NoPenalty(_ElasticNet):
    name = "none"
    smooth = True
    l1 = 0.0
    l2 = 0.0

    def gradient(self, w):
        return jnp.zeros_like(w)

    def conjugate(self, u):
        return jnp.where(jnp.any(u != 0), jnp.inf, 0.0).astype(u.dtype)


@_pytree
class L2(_ElasticNet):
    l2: float | jax.Array
    name = "l2"
    smooth = True
    l1 = 0.0

    def gradient(self, w):
        return self.l2 * w


@_pytree
class L1(_ElasticNet):
    l1: float | jax.Array
    name = "l1"
    l2 = 0.0

    def conjugate(self, u):
        outside = jnp.any(jnp.abs(u) > self.l1 * (1 + 16 * jnp.finfo(u.dtype).eps))
        return jnp.where(outside, jnp.inf, 0.0).astype(u.dtype)


@_pytree
class ElasticNetPenalty(_ElasticNet):
    l1: float | jax.Array
    l2: float | jax.Array
    name = "elastic_net"


class _Constraint(Penalty):
    constraint = True

    def value(self, w):
        tolerance = jnp.sqrt(jnp.finfo(w.dtype).eps)
        violation = jnp.max(jnp.abs(w - self.project(w)), initial=0.0)
        return jnp.where(
            violation <= tolerance * (1 + jnp.max(jnp.abs(w), initial=0.0)), 0.0, jnp.inf
        )

    def prox(self, v, step):
        return self.project(v)

    def conjugate(self, u):
        return jnp.vdot(u, self.lmo(-u), precision="highest")


@_pytree
class Box(_Constraint):
    low: float | jax.Array
    high: float | jax.Array
    name = "box"

    def project(self, v):
        return projections.projection_box(v, self.low, self.high).astype(v.dtype)

    def lmo(self, gradient):
        corner = jnp.where(gradient > 0, self.low, self.high)
        return jnp.where(gradient == 0, jnp.clip(0.0, self.low, self.high), corner).astype(
            gradient.dtype
        )

    def conjugate(self, u):
        # <u, lmo(-u)> would be NaN for an infinite bound and u = 0.
        return jnp.sum(jnp.where(u == 0, 0.0, u * jnp.where(u > 0, self.high, self.low)))


@_pytree
class L1Ball(_Constraint):
    radius: float | jax.Array
    name = "l1_ball"
    separable = False

    def project(self, v):
        # ``projection_l1_ball`` of Optax has a branch, which is compiled in each call outside of
        # jit.
        onto = jnp.sign(v) * projections.projection_simplex(jnp.abs(v), self.radius)
        return jnp.where(jnp.sum(jnp.abs(v)) <= self.radius, v, onto).astype(v.dtype)

    def lmo(self, gradient):
        flat = gradient.ravel()
        at = jnp.argmax(jnp.abs(flat))
        corner = jnp.where(flat[at] > 0, -self.radius, self.radius).astype(flat.dtype)
        return jnp.zeros_like(flat).at[at].set(corner).reshape(gradient.shape)


def none() -> NoPenalty:
    """No penalty: ``R = 0``."""
    return NoPenalty()


def l2(strength: float) -> L2:
    """``R = strength/2 |w|²``, ``strength >= 0``."""
    return L2(_strength("l2", strength))


def l1(strength: float) -> L1:
    """``R = strength |w|_1``, ``strength >= 0``."""
    return L1(_strength("l1", strength))


def elastic_net(l1: float, l2: float) -> ElasticNetPenalty:
    """``R = l1 |w|_1 + l2/2 |w|²``, both >= 0."""
    return ElasticNetPenalty(_strength("elastic_net's l1", l1), _strength("elastic_net's l2", l2))


def box(low: float, high: float) -> Box:
    """Constrains every element to ``[low, high]``; Frank-Wolfe needs finite bounds."""
    if not low <= high:
        raise ValueError(f"box({low}, {high}): expected low <= high.")
    return Box(float(low), float(high))


def non_negative() -> Box:
    """Constrains every element to be at least 0."""
    return box(0.0, math.inf)


def l1_ball(radius: float) -> L1Ball:
    """The constraint ``|w|_1 <= radius``.

    Reference for the projection: Duchi et al., "Efficient Projections onto the l1-Ball for Learning
    in High Dimensions", ICML 2008.
    """
    return L1Ball(_radius("l1_ball", radius))


def _strength(name: str, strength: float) -> float:
    check_number(name, "strength", strength)
    return float(strength)


def _radius(name: str, radius: float) -> float:
    check_number(name, "radius", radius, above=0)
    return float(radius)
