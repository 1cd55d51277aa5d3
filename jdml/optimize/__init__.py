"""Solvers for convex problems on one worker, primal and dual.

Terms used in this package (see also :class:`Problem`):

- The objective P is the mean loss of a linear model plus a penalty R.
- The *margins* are the model's predictions ``X w + b``.
- A *method* is a solver, such as ``lbfgs()``.
- A method's *certificate* is the convergence measure that ``solve`` compares with its tolerance,
  such as the gradient norm or the duality gap. It is 0 only at a minimum.
"""

from jdml.optimize.base import Method, Problem
from jdml.optimize.dual.newton import dual_newton
from jdml.optimize.dual.sdca import cyclic_dual_ascent, sdca
from jdml.optimize.dual.sdna import sdna
from jdml.optimize.first_order.frank_wolfe import frank_wolfe
from jdml.optimize.first_order.gradient_descent import (
    accelerated,
    gradient_descent,
    projected,
    proximal,
)
from jdml.optimize.second_order.lbfgs import lbfgs
from jdml.optimize.second_order.newton import newton_cg, newton_cholesky
from jdml.optimize.solve import History, Solution, solve
from jdml.optimize.stochastic.coordinate_descent import coordinate_descent
from jdml.optimize.stochastic.quasi_newton import quasi_newton
from jdml.optimize.stochastic.sgd import sgd
from jdml.optimize.stochastic.variance_reduction import saga, svrg

__all__ = [
    # Solving
    "solve",
    "Solution",
    # First order
    "accelerated",
    "proximal",
    "gradient_descent",
    "projected",
    "frank_wolfe",
    # Second order
    "lbfgs",
    "newton_cg",
    "newton_cholesky",
    # Stochastic
    "saga",
    "svrg",
    "sgd",
    "coordinate_descent",
    "quasi_newton",
    # Dual
    "sdca",
    "cyclic_dual_ascent",
    "dual_newton",
    "sdna",
    # Not in the reference: types of arguments and results, errors, and what pages mention
    "Method",
    "Problem",
    "History",
]
