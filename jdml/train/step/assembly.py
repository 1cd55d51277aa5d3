"""Builds and lowers training steps on meshes that use jdml's standard axis names.

The ``Trainer`` and the planner shard the batch over the axes ``data``, ``fsdp`` and ``expert``.
This module translates that convention into the arguments of ``make_step``. A step has *workers* if
its optimizer communicates explicitly between data-parallel replicas, as local SGD does. Otherwise
it is a single SPMD program on the global batch.
"""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import optax
from jax.sharding import Mesh

from jdml._typing import PyTree
from jdml.step.gradients.config import get_step_axes
from jdml.train.privacy.sampler import PoissonSample
from jdml.train.state import TrainState
from jdml.train.step.make import Step, TrainStep, make_step


def assemble_step(
    loss_fn: Callable[..., Any],
    optimizer: optax.GradientTransformation,
    mesh: Mesh,
    *,
    has_workers: bool,
    **options: Any,
) -> Step:
    """Calls ``make_step`` with ``options`` and the axes from ``get_step_axes``."""
    workers, batch_axes = get_step_axes(mesh, has_workers)
    return make_step(loss_fn, optimizer, mesh, workers, batch_axes=batch_axes, **options)


def lower_for_shapes(
    step: TrainStep, state: TrainState, batch: PyTree, *, is_placed: bool = True
) -> jax.stages.Lowered:
    """Lowers the step for an abstract state and the shapes of a global batch.

    ``is_placed`` specifies whether the batch will already be sharded on the devices, or will come
    from the host. A later call reuses the lowered program only if its batch arrives in the same
    way.
    """
    if step.privacy is not None:
        present = jax.ShapeDtypeStruct(jax.tree.leaves(batch)[0].shape[:1], jnp.bool_)
        batch = PoissonSample(batch, present)
    if is_placed or step.placer.is_active:  # several processes always place their batches
        leaves, structure = jax.tree.flatten(batch)
        placed = [
            x.update(sharding=step.placer.joiner.get_sharding(x.shape, dim))
            for x, dim in zip(leaves, step.placer.get_sample_dims(batch), strict=True)
        ]
        batch = jax.tree.unflatten(structure, placed)
    return step.lower(step.stacked(state), batch)
