"""Distributed solvers for linear models, on a mesh axis or on simulated workers.

Each solver is a ``jdml.optimize.Method`` for ``solve``. It needs a problem that
``jdml.models.linear.divide`` has partitioned. The solvers of ``jdml.optimize`` that use all samples
in each step also run on several devices: if ``shard_problem`` has sharded the data, the compiler
inserts the necessary all-reduces.

The notation follows ``jdml.optimize``, which defines margins and certificates: P is the objective,
φ the loss, R the penalty, and s the sample weights. ``problem.rows`` is X in K blocks, one per
worker, and ``rows.each(f, per_worker, shared)`` runs f on every block.
"""

from jdml.aggregate.linear.by_feature import feature_cocoa, gauss_seidel, jacobi
from jdml.aggregate.linear.cocoa import LocalSDCA, cocoa
from jdml.aggregate.linear.consensus import consensus
from jdml.aggregate.linear.newton import dane, giant
from jdml.aggregate.linear.sharing import sharing

__all__ = [
    # Divided by sample
    "cocoa",
    "consensus",
    "giant",
    "dane",
    # Divided by feature
    "feature_cocoa",
    "jacobi",
    "gauss_seidel",
    "sharing",
    # Not in the reference: types of arguments and results, errors, and what pages mention
    "LocalSDCA",
]
