"""Update rules of the parameter server, which compute new parameters from workers' updates.

Each is an :class:`Apply`, the second half of a ``Rule(pace, apply)``. The basic ones add the sum or
mean of the updates: directly, as an elastic pull, or with an optimizer. Delay compensation
(DC-ASGD) and delayed Nesterov momentum are for stale updates, and consensus ADMM computes the model
from the workers' last reports.
"""

import dataclasses
import functools
import math
from collections.abc import Callable, Sequence
from typing import Any, ClassVar, NamedTuple

import jax
import numpy as np
import optax

from jdml._checks import check_int, check_number
from jdml._typing import PyTree
from jdml.communicate.pace.messages import Arrival
from jdml.communicate.pace.payload import Leaves, frozen
from jdml.communicate.pace.rules.arithmetic import all_moved, moved, total
from jdml.communicate.pace.rules.base import Apply, Book, Rule
from jdml.communicate.pace.rules.paces import partial_barrier
from jdml.communicate.pace.terms import GRADIENTS, REPORTS, UPDATES, Terms, find_sign

Proximal = Callable[[PyTree, Any], PyTree]
"""``prox(tree, step) -> tree``, such as the proximal operators of ``jdml.aggregate``."""


@dataclasses.dataclass(frozen=True)
class Add(Apply):
    """See :func:`add` and :func:`average`."""

    scale: float
    mean: bool

    def terms(self, leaves: Leaves) -> Terms:
        return Terms(UPDATES if self.scale > 0 else GRADIENTS)

    def __call__(
        self, leaves: Leaves, state: Any, batch: Sequence[Arrival], book: Book
    ) -> tuple[Leaves, Any]:
        scale = self.scale / len(batch) if self.mean else self.scale
        return all_moved(leaves, total([a.leaves for a in batch]), scale, book.room), state


def add(scale: float = 1.0) -> Add:
    """Adds updates: ``w <- w + scale * sum_k u_k``, over the updates that form the new version.

    With ``scale = 1 / N``, one update from each of N workers moves the parameters by the mean
    update, for any staleness.

    Args:
      scale: Finite number; ``-lr`` if workers push gradients.
    """
    return Add(_checked_scale("add", scale), mean=False)


def average(scale: float = 1.0) -> Add:
    """Adds the mean: ``w <- w + (scale / n) sum_k u_k``, over the n updates of the new version.

    In synchronous training this is the mean of all workers' updates. In asynchronous training,
    where each update forms its own version, updates are added in full.
    """
    return Add(_checked_scale("average", scale), mean=True)


def _checked_scale(name: str, scale: float) -> float:
    if not math.isfinite(scale) or scale == 0:
        raise ValueError(f"{name}({scale!r}): expected a finite scale other than 0.")
    return scale


@dataclasses.dataclass(frozen=True)
class ElasticCentre(Add):
    """See :func:`elastic_center`."""

    def check(self, num_workers: int) -> None:
        if self.scale * num_workers >= 2:
            raise ValueError(
                f"elastic_center({self.scale}) with {num_workers} workers: the center is unstable "
                f"for alpha >= 2 / {num_workers}. The paper uses 0.9 / {num_workers} = "
                f"{0.9 / num_workers:.3g}."
            )


def elastic_center(alpha: float) -> ElasticCentre:
    """Moves the center: ``c <- c + alpha sum_k (x_k - c_k)``, where worker k read the center c_k.

    Workers push the difference ``x_k - c_k`` (:class:`ElasticWorker`), and move by the same amount
    in the opposite direction. The error of a codec is small if a worker is close to the center.

    Args:
      alpha: Elasticity, in (0, 1); ``0.9 / K`` for K workers.

    Raises:
      ValueError: alpha is out of range. When the server is created: ``alpha * K >= 2``.

    Reference: Zhang, Choromanska & LeCun, "Deep Learning with Elastic Averaging SGD", 2015,
    algorithm 1 (asynchronous EASGD).
    """
    check_number("elastic_center", "alpha", alpha, above=0, below=1, hint="0.9 / K is usual")
    return ElasticCentre(alpha, mean=False)


@dataclasses.dataclass(frozen=True)
class Optimise(Apply):
    """See :func:`apply_optimizer`."""

    tx: optax.GradientTransformation

    def terms(self, leaves: Leaves) -> Terms:
        return Terms({-1: GRADIENTS, 1: UPDATES}.get(find_sign(self.tx, leaves)))

    def init(self, leaves: Leaves, book: Book) -> Any:
        return jax.tree.map(np.asarray, self.tx.init(leaves))

    def __call__(
        self, leaves: Leaves, state: Any, batch: Sequence[Arrival], book: Book
    ) -> tuple[Leaves, Any]:
        mean = tuple(np.asarray(g / len(batch)) for g in total([a.leaves for a in batch]))
        new, state = self._step(leaves, state, mean)
        return tuple(map(frozen, new)), jax.tree.map(np.asarray, state)

    @functools.cached_property
    def _step(self) -> Any:
        def step(leaves: Leaves, state: Any, gradients: Leaves) -> tuple[Any, Any]:
            moves, state = self.tx.update(gradients, state, leaves)
            return optax.apply_updates(leaves, moves), state

        return jax.jit(step)


def apply_optimizer(tx: optax.GradientTransformation) -> Optimise:
    """Takes a step of ``tx`` with the mean of the gradients that form the new version.

    Workers push gradients, and the server has the state of the optimizer, as in Dean et al. 2012
    (there with Adagrad). The step runs in f32, with JAX on the default device.

    Args:
      tx: An Optax transformation that only needs gradients and parameters.
    """
    if not isinstance(tx, optax.GradientTransformation):
        raise ValueError(f"apply_optimizer({tx!r}): expected an optax.GradientTransformation.")
    return Optimise(tx)


@dataclasses.dataclass(frozen=True)
class DelayCompensated(Apply):
    """See :func:`dc_asgd`."""

    learning_rate: float
    strength: float

    needs_base: ClassVar[bool] = True

    def terms(self, leaves: Leaves) -> Terms:
        return Terms(GRADIENTS)

    def __call__(
        self, leaves: Leaves, state: Any, batch: Sequence[Arrival], book: Book
    ) -> tuple[Leaves, Any]:
        for arrival in batch:
            assert arrival.base is not None
            gradients = [g.astype(np.result_type(g.dtype, np.float32)) for g in arrival.leaves]
            leaves = tuple(
                moved(w, np.asarray(g + self.strength * g * g * (w - base)), -self.learning_rate)
                for w, g, base in zip(leaves, gradients, arrival.base, strict=True)
            )
        return leaves, state


def dc_asgd(learning_rate: float, strength: float = 0.04) -> DelayCompensated:
    """Delay-compensated SGD: ``w <- w - lr (g + λ g ⊙ g ⊙ (w - w_base))``.

    ``w_base`` are the parameters at which the gradient ``g`` was computed. The correction is the
    first-order term of the Taylor expansion of ``g(w)`` about ``w_base``, with ``λ g ⊙ g`` as an
    estimate of the Hessian's diagonal. Workers must push gradients. λ = 0 is asynchronous SGD.

    Args:
      learning_rate: Learning rate of the server, > 0.
      strength: λ >= 0; the default is believed to be that of the paper's experiments.

    Memory at the server: for each worker, the parameters that it last read.

    Reference: Zheng et al., "Asynchronous Stochastic Gradient Descent with Delay Compensation",
    2017, equation 10.
    """
    check_number("dc_asgd", "learning_rate", learning_rate, above=0)
    check_number("dc_asgd", "strength", strength)
    return DelayCompensated(learning_rate, strength)


class DelayedNesterovState(NamedTuple):
    """State of :func:`delayed_nesterov`.

    Attributes:
      num_buffered: Number of updates in the buffer.
      momentum: m, updated when the buffer was last full.
      buffer: Sum of the pseudo-gradients since the buffer was last full.
    """

    num_buffered: int
    momentum: Leaves
    buffer: Leaves


@dataclasses.dataclass(frozen=True)
class DelayedNesterov(Apply):
    """See :func:`delayed_nesterov`."""

    learning_rate: float
    momentum: float
    buffer_size: int
    activation: float

    def terms(self, leaves: Leaves) -> Terms:
        return Terms(UPDATES)

    def init(self, leaves: Leaves, book: Book) -> DelayedNesterovState:
        zeros = tuple(np.zeros(x.shape, np.result_type(x.dtype, np.float32)) for x in leaves)
        return DelayedNesterovState(0, zeros, zeros)

    def __call__(
        self, leaves: Leaves, state: Any, batch: Sequence[Arrival], book: Book
    ) -> tuple[Leaves, Any]:
        n, c, beta = self.buffer_size, self.activation, self.momentum
        count, m, buffer = state
        for arrival in batch:
            # The pseudo-gradient is the negative of the worker's update.
            gradients = [-u for u in arrival.leaves]
            count += 1
            buffer = tuple(d + g for d, g in zip(buffer, gradients, strict=True))
            momentum_weight = c
            if count == n:
                m = tuple(beta * v + d / n for v, d in zip(m, buffer, strict=True))
                buffer = tuple(np.zeros_like(d) for d in buffer)
                momentum_weight, count = 1 - c * n + c, 0
            leaves = tuple(
                moved(w, np.asarray(momentum_weight * beta * v + g / n), -self.learning_rate)
                for w, v, g in zip(leaves, m, gradients, strict=True)
            )
        return leaves, DelayedNesterovState(count, m, buffer)


def delayed_nesterov(
    learning_rate: float, momentum: float = 0.9, buffer_size: int = 1, activation: float = 0.0
) -> DelayedNesterov:
    """Outer optimizer for asynchronous local SGD, with delayed Nesterov momentum.

    Let u be the change of a worker's parameters over its H local steps, and ``g = -u`` the
    pseudo-gradient. Each g is added to a buffer, ``Δ <- Δ + g``. At every N-th update the momentum
    changes: ``m <- β m + Δ / N``, ``w <- w - lr ((1 - c N + c) β m + g / N)``, ``Δ <- 0``. At all
    other updates ``w <- w - lr (c β m + g / N)``. Over N updates the momentum is thus applied once
    in total. With N = 1 this is Nesterov momentum, as in DiLoCo.

    Give faster workers more local steps (:func:`local_steps_by_speed`), so that all workers push
    about equally often.

    Args:
      learning_rate: Outer learning rate, > 0.
      momentum: β, in [0, 1).
      buffer_size: N >= 1, usually the number of workers.
      activation: c, in ``[0, 1 / N]``: the fraction of the momentum that is applied at the updates
        in between.

    Memory at the server: two more copies of the parameters.

    Reference: Liu et al., "Asynchronous Local-SGD Training for Language Modeling", 2024, section 5
    (delayed Nesterov, dynamic local updates).
    """
    check_number("delayed_nesterov", "learning_rate", learning_rate, above=0)
    check_number("delayed_nesterov", "momentum", momentum, below=1)
    check_int("delayed_nesterov", "buffer_size", buffer_size)
    check_number("delayed_nesterov", "activation", activation, most=1 / buffer_size)
    return DelayedNesterov(learning_rate, momentum, buffer_size, activation)


def local_steps_by_speed(seconds_per_step: Sequence[float], most: int) -> list[int]:
    """Numbers of local steps with which all workers take about the same time.

    Worker k takes ``floor(most * fastest / seconds_k)`` steps, but at least 1.

    Args:
      seconds_per_step: Time > 0 of a local step of each worker, in any common unit.
      most: Number >= 1 of local steps of the fastest worker.
    """
    if most < 1 or not all(s > 0 for s in seconds_per_step):
        raise ValueError(
            f"local_steps_by_speed({seconds_per_step}, {most}): expected times > 0, most >= 1."
        )
    fastest = min(seconds_per_step)
    # Compensates for rounding errors if the quotient is a whole number.
    slack = 1 + 1e-12
    return [max(1, int(most * (fastest / seconds) * slack)) for seconds in seconds_per_step]


@dataclasses.dataclass(frozen=True)
class Consensus(Apply):
    """See :func:`async_admm`."""

    rho: float | None
    prox: Proximal | None

    def terms(self, leaves: Leaves) -> Terms:
        return Terms(REPORTS, self.rho)

    def init(self, leaves: Leaves, book: Book) -> tuple[Leaves, ...]:
        return (leaves,) * book.num_workers

    def resized(self, state: Any, leaves: Leaves, num_workers: int) -> tuple[Leaves, ...]:
        kept = tuple(state[:num_workers])
        return kept + (leaves,) * (num_workers - len(kept))

    def check_worker(self, worker: int, num_workers: int) -> None:
        if not 0 <= worker < num_workers:
            raise ValueError(
                f"worker {worker}: expected a worker from 0 to {num_workers - 1}, because "
                "consensus ADMM needs a fixed number of workers."
            )

    def __call__(
        self, leaves: Leaves, state: Any, batch: Sequence[Arrival], book: Book
    ) -> tuple[Leaves, Any]:
        reports = list(state)
        for arrival in batch:
            reports[arrival.worker] = arrival.leaves
        mean: Sequence[Any] = [x / len(reports) for x in total(reports)]
        if self.prox is not None:
            tree = book.format.tree(tuple(mean))
            rho = self.rho or book.terms.rho or 1.0
            mean = jax.tree.leaves(self.prox(tree, 1 / (len(reports) * rho)))
        new = tuple(
            frozen(np.asarray(m).astype(z.dtype)) for m, z in zip(mean, leaves, strict=True)
        )
        return new, tuple(reports)


def async_admm(
    num_reports: int, max_age: int, rho: float | None = None, prox: Proximal | None = None
) -> Rule:
    """Asynchronous consensus ADMM: ``z <- prox_{g/(N rho)}(mean_k v_k)``.

    z is updated once S of N workers have reported and no report is older than τ rounds.
    ``v_k = x_k + u_k`` is the last report of worker k (:class:`AdmmWorker`), or the initial
    parameters before its first report. With S = N or τ = 1 this is synchronous consensus ADMM.

    Args:
      num_reports: S, in ``1 <= S <= N``.
      max_age: τ >= 1, the largest number of rounds in which a report is used.
      rho: Penalty > 0 of the server and the workers; by default that of the workers, or else 1.
      prox: Proximal operator of the penalty g on z; ``None`` for g = 0.

    Memory at the server: the last report of every worker, N copies of the parameters.

    Raises:
      ValueError: an argument is out of range. When the server is created: S > N.

    Reference: Zhang & Kwok, "Asynchronous Distributed ADMM for Consensus Optimization", 2014,
    algorithm 2; Boyd et al. 2011, section 7.1.
    """
    check_number("async_admm", "rho", rho, above=0, optional=True)
    return Rule(partial_barrier(num_reports, max_age), Consensus(rho, prox))
