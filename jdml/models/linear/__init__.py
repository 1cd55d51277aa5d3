"""Linear models: losses, penalties, data matrices, and the optimization problem."""

from jdml.models.linear.losses import hinge, logistic, multinomial, squared
from jdml.models.linear.penalties import elastic_net, l1, l1_ball, l2
from jdml.models.linear.problem import LinearProblem, Weights
from jdml.models.linear.rows import Dense, Sparse, as_rows
from jdml.models.linear.shard import divide, shard_problem

__all__ = [
    # The problem
    "LinearProblem",
    "shard_problem",
    "divide",
    # Losses
    "squared",
    "logistic",
    "multinomial",
    "hinge",
    # Penalties and constraints
    "l2",
    "l1",
    "elastic_net",
    "l1_ball",
    # Not in the reference: types of arguments and results, errors, and what pages mention
    "Weights",
    "Dense",
    "Sparse",
    "as_rows",
]
