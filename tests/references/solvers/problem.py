"""A linear model's objective in NumPy, and numerically difficult data.

P(w) = (1/n) Σ_i s_i φ(x_iᵀ w, y_i) + l2/2 |w|² + l1 |w|_1,    Σ s = n
"""

import dataclasses

import numpy as np


@dataclasses.dataclass(frozen=True)
class Linear:
    """``x`` [n, d], ``y`` ±1 or any number, ``s`` [n] with mean 1, and the name of the ``loss``."""

    x: np.ndarray
    y: np.ndarray
    s: np.ndarray
    loss: str
    l2: float = 0.0
    l1: float = 0.0

    def phi(self, a):
        if self.loss == "squared":
            return (a - self.y) ** 2
        return np.logaddexp(0, -self.y * a)

    def slope(self, a):
        """φ', the derivative with respect to the margin."""
        if self.loss == "squared":
            return 2 * (a - self.y)
        return -self.y / (1 + np.exp(self.y * a))

    def bend(self, a):
        """φ'', the second derivative with respect to the margin."""
        if self.loss == "squared":
            return np.full_like(a, 2.0)
        return 1 / (2 + np.exp(a) + np.exp(-a))

    def value(self, w):
        fits = np.mean(self.s * self.phi(self.x @ w))
        return fits + self.l2 / 2 * w @ w + self.l1 * np.abs(w).sum()

    def gradient(self, w):
        """The gradient without the l1 part."""
        return self.x.T @ (self.s * self.slope(self.x @ w)) / len(self.y) + self.l2 * w

    def hessian(self, w):
        bends = self.s * self.bend(self.x @ w) / len(self.y)
        return self.x.T @ (bends[:, None] * self.x) + self.l2 * np.eye(self.x.shape[1])

    def part(self, rows, num: int) -> Linear:
        """The objective of one of ``num`` workers; the mean of these is the whole objective."""
        s = self.s[rows] * num * len(rows) / len(self.y)
        return dataclasses.replace(self, x=self.x[rows], y=self.y[rows], s=s)


def soft(w, threshold):
    return np.sign(w) * np.maximum(np.abs(w) - threshold, 0)


def uneven(loss: str, l2: float = 0.0, l1: float = 0.0, scale: float = 1.0) -> Linear:
    """37 samples with 6 features from 0.01 to 30, two of which nearly cancel, and uneven
    weights.

    Two samples are tiny, and two are opposite except for a relative difference of 1e-7. ``scale``
    changes the unit of all features.
    """
    rng = np.random.default_rng(7)
    x = rng.normal(size=(37, 6)) * np.array([1.0, 0.01, 30.0, 1.0, 1.0, 3.0])
    x[:, 4] = -x[:, 3] + 1e-3 * rng.normal(size=37)
    x[5] *= 1e-12
    x[6] *= 1e-12
    x[8] = -x[7] * (1 + 1e-7)
    y = x @ (rng.normal(size=6) / np.array([1.0, 0.01, 30.0, 1.0, 1.0, 3.0]))
    y += 0.3 * rng.normal(size=37)
    if loss != "squared":
        y = np.where(y > 0, 1.0, -1.0)
    s = rng.uniform(0.1, 3.0, 37)
    return Linear(scale * x, y, s / s.mean(), loss, l2, l1)


def largest_curvature(p: Linear) -> float:
    """L of the whole objective without the l1 part."""
    bound = 2.0 if p.loss == "squared" else 0.25
    gram = p.x.T @ (bound * p.s[:, None] * p.x) / len(p.y)
    return float(np.linalg.eigvalsh(gram)[-1] + p.l2)
