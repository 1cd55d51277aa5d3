"""Shards over the batch's axes what data parallelism would replicate (ZeRO).

    zero=1  the optimizer's state
    zero=2  also the gradients
    zero=3  also the parameters

Reference: Rajbhandari et al., "ZeRO", 2020, arXiv:1910.02054.
"""

from collections.abc import Sequence
from typing import NamedTuple

import jax
from jax.sharding import Mesh, PartitionSpec

from jdml._typing import PyTree
from jdml.compiler.options import PlanOptions
from jdml.runtime.warn import warn_once_per_job
from jdml.runtime.warning_categories import NoEffectWarning
from jdml.sharding.mesh import WORKERS, get_batch_axes
from jdml.sharding.paths import leaves_with_specs
from jdml.sharding.trees.divisibility import Note, count_shards, get_leaf_shape
from jdml.sharding.trees.optimizer import add_axis


class ZeroSpecs(NamedTuple):
    """The specs of some weights' optimizer state, of their gradients, and of the weights.

    ``notes`` name the arrays that cannot be sharded over a batch axis, and stay replicated over it.
    """

    optimizer: PyTree
    gradients: PyTree
    params: PyTree
    notes: list[Note]


def choose_zero_specs(
    zero: int, arrays: PyTree, specs: PyTree, mesh: Mesh, batch_axes: Sequence[str]
) -> ZeroSpecs:
    """Applies a stage of ZeRO to the ``specs`` that the ``arrays`` have without it."""
    if not zero:
        return ZeroSpecs(specs, specs, specs, [])
    notes: list[Note] = []
    leaf_specs: list[PartitionSpec] = []
    for path, array, spec in leaves_with_specs(arrays, specs):
        for axis in batch_axes:
            spec = add_axis(path, get_leaf_shape(array), spec, mesh, axis, "replicate", notes)
        leaf_specs.append(spec)
    sharded = jax.tree.unflatten(jax.tree.structure(arrays), leaf_specs)
    gradients = sharded if zero >= 2 else specs
    params = sharded if zero == 3 else specs
    return ZeroSpecs(sharded, gradients, params, notes)


def warn_of_unused_zero(options: PlanOptions, mesh: Mesh, has_workers: bool) -> None:
    """Warns if ``zero=`` has no devices over which it could shard a state."""
    axes = [axis for axis in get_batch_axes(mesh) if not (has_workers and axis == WORKERS)]
    if options.zero and count_shards(axes, mesh) == 1:
        reason = "no mesh axis shards the batch" + (" of a worker" if has_workers else "")
        warn_once_per_job(f"{options.caller}: zero= is unused, because {reason}.", NoEffectWarning)
