"""All solvers with their references and tolerances.

An entry is ``(method, reference, problem, steps, tolerance, workers)``: the library's method with
its settings, a NumPy function of the problem that yields w after each step, the data, and the
largest difference in w relative to the largest w.
"""

from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import numpy as np
import optax

from jdml.aggregate.linear import (
    cocoa,
    consensus,
    dane,
    feature_cocoa,
    gauss_seidel,
    giant,
    jacobi,
    sharing,
)
from jdml.models.linear import LinearProblem, hinge, l1_ball, l2, logistic
from jdml.models.linear.losses import smoothed_hinge, squared_hinge
from jdml.optimize import (
    accelerated,
    coordinate_descent,
    cyclic_dual_ascent,
    frank_wolfe,
    gradient_descent,
    newton_cg,
    newton_cholesky,
    proximal,
    quasi_newton,
    saga,
    sdca,
    sdna,
    sgd,
    svrg,
)
from jdml.optimize.stochastic.batch import batch_curvature
from tests.references.solvers import divided, draws, dual, primal
from tests.references.solvers.draws import SEED
from tests.references.solvers.problem import Linear, largest_curvature, uneven
from tests.support.local_sdna import LocalSDNA

ROUNDING = 1e-9
"""Of f64 over dozens of steps, on features of sizes from 0.01 to 30."""
SOLVED = 1e-6
"""Where a linear system of features that nearly cancel stands between two iterates."""
SEARCHED = 1e-5
"""A search for a minimum finds its place to the root of rounding."""

N, D = 37, 6
LOGISTIC, RIDGE = uneven("logistic", l2=0.1), uneven("squared", l2=0.1)
SPARSE = uneven("logistic", l2=0.01, l1=0.02)
UNITS = uneven("squared", l2=1e-9, scale=1e-4)
L = largest_curvature(LOGISTIC)


class Entry(NamedTuple):
    method: Any
    reference: Callable[[Linear], Iterator[np.ndarray]]
    problem: Linear = LOGISTIC
    steps: int = 30
    tolerance: float = ROUNDING
    workers: int = 1
    by: str = "samples"
    loss: Any = None
    penalty: Any = None


def parts(num, of=N):
    return np.array_split(np.arange(of), num)


def falling(t):
    return 0.3 / (L * t**0.5)


ALONE = {
    "gradient descent": Entry(
        gradient_descent(1 / L), lambda p: primal.gradient_descent(p, 1 / L), steps=40
    ),
    "Nesterov": Entry(
        accelerated(1 / L, restart=False), lambda p: primal.fista(p, 1 / L), steps=40
    ),
    "FISTA, restarted": Entry(
        proximal(1 / L),
        lambda p: primal.fista(Linear(p.x, p.y, p.s, p.loss, 0.0, p.l1), 1 / L, restart=True),
        uneven("logistic", l1=0.02),
        60,
    ),
    "ISTA": Entry(
        proximal(1 / L, momentum=False),
        lambda p: primal.fista(p, 1 / L, momentum=False),
        uneven("logistic", l1=0.02),
    ),
    "Frank-Wolfe": Entry(
        frank_wolfe(line_search=False),
        lambda p: primal.frank_wolfe(p, 2.0),
        uneven("logistic"),
        penalty=l1_ball(2.0),
    ),
    "Newton": Entry(newton_cholesky(), primal.newton, steps=8, tolerance=SOLVED),
    "Newton-CG": Entry(newton_cg(), primal.newton_cg, steps=8, tolerance=SOLVED),
    "SGD, averaged": Entry(
        sgd(optax.sgd(lambda t: falling(t + 1.0)), 4, average=True, seed=SEED),
        lambda p: primal.sgd(p, falling, draws.batches(40, N, 4)),
        steps=40,
    ),
    "SVRG": Entry(
        svrg(0.1 / L, 3, SEED),
        lambda p: primal.svrg(p, 0.1 / L, draws.batches(12, N, 2 * N // 3, 3)),
        SPARSE,
        12,
    ),
    "SAGA": Entry(
        saga(0.1 / L, seed=SEED),
        lambda p: primal.saga(p, 0.1 / L, draws.epochs_of_one(12, N)),
        SPARSE,
        12,
    ),
    "coordinate descent": Entry(
        coordinate_descent(SEED),
        lambda p: primal.coordinate_descent(p, draws.batches(30, D, D)),
        SPARSE,
    ),
    "coordinate descent, by the Gram matrix": Entry(
        coordinate_descent(SEED),
        lambda p: primal.coordinate_descent(p, draws.batches(30, D, D)),
        uneven("squared", l2=0.1, l1=0.1),
    ),
    "stochastic quasi-Newton": Entry(
        quasi_newton(4, 16, cycle=5, memory=3, seed=SEED),
        lambda p: primal.quasi_newton(
            p, lambda k: 0.1 / (1 + k / 100), first_rate(p, 4), 3, draws.cycles(12, N, 5, 4, 16)
        ),
        steps=12,
        tolerance=SOLVED,
    ),
    "SDCA, logistic": Entry(
        sdca(replace=True, seed=SEED),
        lambda p: dual.coordinate_ascent(p, "logistic", draws.with_replacement(20, N)),
        steps=20,
    ),
    "SDNA": Entry(
        sdna(8, SEED), lambda p: dual.block_ascent(p, draws.blocks(8, N, 8)), RIDGE, 8, SOLVED
    ),
}
for name, loss in {
    "squared": None,
    "hinge": hinge(),
    "smoothed_hinge": smoothed_hinge(0.5),
    "squared_hinge": squared_hinge(),
}.items():
    ALONE[f"cyclic ascent, {name}"] = Entry(
        cyclic_dual_ascent(),
        lambda p, name=name: dual.coordinate_ascent(p, name, [range(N)] * 6),
        uneven("squared" if loss is None else "logistic", l2=0.1, l1=0.01),
        6,
        SEARCHED,
        loss=loss,
    )

TOGETHER = {
    "CoCoA+": Entry(
        cocoa(local=LocalSDNA(N)),
        lambda p: divided.cocoa(p, parts(4), 1.0, 4.0),
        RIDGE,
        tolerance=SOLVED,
        workers=4,
    ),
    "CoCoA": Entry(
        cocoa(gamma=None, local=LocalSDNA(N)),
        lambda p: divided.cocoa(p, parts(3), 1 / 3, 1.0),
        RIDGE,
        workers=3,
    ),
    "GIANT": Entry(giant(), lambda p: divided.giant(p, parts(2)), workers=2, steps=8),
    "DANE": Entry(
        dane(eta=0.9, mu=0.5), lambda p: divided.dane(p, parts(2), 0.9, 0.5), RIDGE, 8, workers=2
    ),
    "consensus ADMM": Entry(
        consensus(0.3, 1.6, adaptive=False),
        lambda p: divided.consensus(p, parts(4), 0.3, 1.6, False),
        uneven("squared", l1=0.3),
        workers=4,
    ),
    "consensus ADMM, adaptive": Entry(
        consensus(2.0, 1.0),
        lambda p: divided.consensus(p, parts(4), 2.0, 1.0, True),
        RIDGE,
        workers=4,
    ),
    "consensus ADMM, adaptive, in small units": Entry(
        consensus(2e-8, 1.0),
        lambda p: divided.consensus(p, parts(4), 2e-8, 1.0, True),
        UNITS,
        workers=4,
    ),
    "sharing ADMM": Entry(
        sharing(0.1), lambda p: divided.sharing(p, parts(3, D), 0.1, True), workers=3, by="features"
    ),
    "sharing ADMM, fixed": Entry(
        sharing(0.01, adaptive=False),
        lambda p: divided.sharing(p, parts(2, D), 0.01, False),
        RIDGE,
        workers=2,
        by="features",
    ),
    "CoCoA by feature": Entry(
        feature_cocoa(),
        lambda p: divided.feature_cocoa(p, parts(3, D), 1.0, 3.0),
        SPARSE,
        workers=3,
        by="features",
    ),
    "Jacobi": Entry(
        jacobi(0.5),
        lambda p: divided.block_descent(p, parts(3, D), 0.5),
        SPARSE,
        workers=3,
        by="features",
    ),
    "Gauss-Seidel": Entry(
        gauss_seidel(),
        lambda p: divided.block_descent(p, parts(3, D), None),
        SPARSE,
        workers=3,
        by="features",
    ),
}


def first_rate(p, size):
    """1/L for a batch, as estimated by the library."""
    problem = LinearProblem(p.x, p.y, logistic(), l2(p.l2), p.s)
    return 1 / (float(batch_curvature(problem, size)) + p.l2)
