"""Runs a loss that was written for Explicit mesh axes on each worker.

Such a loss may shard its batch over the worker (data-parallel) axis. But the step maps the loss
over that axis, so the loss cannot name it. The loss and its gradient are therefore traced on the
user's Explicit mesh, and the jaxpr is replayed on the worker with Auto axes. Each requested
sharding becomes a constraint without the mapped axes::

    before: y = dot(x, w, out_sharding=P("data", "model"))
    after:  y = with_sharding_constraint(dot(x, w), P(None, "model"))

Only shardings change, not the computation. A dim that cannot be sharded evenly is replicated. A
loss that also calls ``shard_map`` raises ``ValueError``. ``LossCaller`` uses this module after
tracing on Auto axes has failed.
"""

import itertools
from collections.abc import Callable, Sequence
from typing import Any

import jax
from jax.extend.core import ClosedJaxpr
from jax.sharding import AbstractMesh, Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from jdml._internals.meshes import MeshContext
from jdml._typing import PyTree
from jdml.compiler.drivers.activations import call_with_workarounds
from jdml.compiler.gradient_passes.differentiation import GradientResult, LossWeights
from jdml.sharding.batches.samples import resolve_sample_dims, sample_spec
from jdml.sharding.trees.divisibility import entry_to_axes
from jdml.sharding.user_mesh.explicit import (
    candidate_batch_specs,
    try_layouts,
    with_auto_axes,
    with_explicit_axes,
)
from jdml.sharding.user_mesh.replay import Replay
from jdml.sharding.user_mesh.roles import UserMesh
from jdml.step.gradients.config import GradientConfig
from jdml.tracing.primitives import OpKind, get_op_kind
from jdml.tracing.walk import walk_equations


def call_explicit_loss(
    config: GradientConfig,
    gradients: Callable[..., GradientResult],
    arguments: tuple[PyTree, ...],
    specs: LossWeights,
    mapped: tuple[str, ...],
    use_workarounds: bool,
) -> GradientResult:
    """Calls ``gradients(weights, batch, key, scale)`` on one worker, traced with Explicit axes.

    Args:
      config: The step's configuration.
      gradients: Differentiates the loss.
      arguments: Its arguments.
      specs: The partition specs of the weights.
      mapped: The axes that a surrounding ``vmap`` maps over, besides the workers'.
      use_workarounds: Whether to replace the operations that XLA may partition wrongly.
    """
    if config.in_backward is not None:
        raise ValueError(
            "make_step: the loss needs Explicit axes, which do not work with in_backward. "
            "Put the exchange first in the chain: optax.chain(mean_gradients(...), tx)."
        )
    weights, batch, *others = arguments
    replicated = jax.tree.map(lambda _: P(), arguments)
    structure: Any = jax.tree.structure(batch)
    dims = resolve_sample_dims("step", batch, config.sample_dims)
    layouts = [
        (specs, structure.unflatten(sample_spec(dim, *spec) for dim in dims), *replicated[2:])
        for spec in candidate_batch_specs(config.all_batch_axes)
    ]
    # As a last resort, replicate all arguments. If only the loss's constants have Explicit axes, no
    # output sharding is then ambiguous.
    layouts.append(replicated)
    hidden = frozenset((*entry_to_axes(config.workers), *mapped))

    def on_worker(weights: LossWeights, batch: PyTree) -> GradientResult:
        mesh = with_explicit_axes(config.given_mesh)
        return _call_on_worker(gradients, (weights, batch, *others), layouts, mesh, hidden)

    if not use_workarounds or config.is_pipeline:
        return on_worker(weights, batch)
    mesh_args: dict[str, Any] = {"mesh": config.mesh, "batch_axes": config.batch_axes}
    return call_with_workarounds(
        on_worker, weights, batch, specs=jax.tree.leaves(specs), sample_dims=dims, **mesh_args
    )


def _call_on_worker(
    function: Callable[..., PyTree],
    args: PyTree,
    layouts: Sequence[PyTree],
    mesh: Mesh,
    hidden: frozenset[str],
) -> PyTree:
    """Calls ``function(*args)`` on one worker, for a function that needs Explicit axes.

    Args:
      function: Computes the loss and its gradient.
      args: Its arguments on one worker.
      layouts: Candidate specs for the arguments. The first candidate that traces is used.
      mesh: The mesh with the user's Explicit axes.
      hidden: Axes that are mapped over, and that constraints leave out.
    """

    def trace(layout: tuple[AbstractMesh, PyTree]) -> tuple[MeshContext, ClosedJaxpr, PyTree]:
        abstract_mesh, specs = layout
        shapes = jax.tree.map(
            lambda x, spec: _to_abstract(jax.typeof(x), NamedSharding(abstract_mesh, spec)),
            args,
            specs,
        )
        source = MeshContext.current()._replace(abstract=abstract_mesh)
        with source.enter():
            return source, *jax.make_jaxpr(function, return_shape=True)(*shapes)

    # Try the full mesh first, because the loss's constants are placed on it. One worker's batch may
    # not be divisible by its axes, so also try a mesh in which the mapped axes have size 1.
    sizes = tuple(1 if axis in hidden else size for axis, size in mesh.shape.items())
    meshes = mesh.abstract_mesh, mesh.abstract_mesh.update(axis_sizes=sizes)
    source, traced, results = try_layouts(trace, itertools.product(meshes, layouts))
    if any(get_op_kind(equation) is OpKind.SHARD_MAP for equation in walk_equations(traced)):
        raise ValueError(
            "step: the loss needs Explicit axes and calls shard_map, which do not work "
            "together on a worker. Use jit_step, or Auto axes in the loss."
        )
    user = UserMesh(mesh, with_auto_axes(mesh))
    replay = Replay("loss_fn", user, source, user.planner_mesh, hidden, {}, keeps_layouts=True)
    leaves = replay.evaluate(traced, *jax.tree.leaves(args))
    return jax.tree.unflatten(jax.tree.structure(results), leaves)


def _to_abstract(aval: Any, sharding: NamedSharding) -> jax.ShapeDtypeStruct:
    return jax.ShapeDtypeStruct(aval.shape, aval.dtype, sharding=sharding, weak_type=aval.weak_type)
