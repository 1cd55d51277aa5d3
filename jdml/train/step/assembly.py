"""Assembles a step on a mesh with the usual names of axes, for the Trainer and for the planner."""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import optax
from jax.sharding import Mesh

from jdml._typing import PyTree
from jdml.train.privacy.sampler import PoissonSample
from jdml.train.state import TrainState
from jdml.train.step.make import Step, TrainStep, make_step

WORKERS = "data"
"""The axis whose positions are workers, if the optimizer asks for workers."""


def get_batch_axes(mesh: Mesh) -> tuple[str, ...]:
    """The axes that divide the batch."""
    usual = tuple(axis for axis in (WORKERS, "fsdp") if axis in mesh.shape)
    return (*usual, "expert") if mesh.shape.get("expert", 1) > 1 else usual


def get_step_axes(mesh: Mesh, has_workers: bool) -> tuple[str | None, tuple[str, ...]]:
    """``workers`` and ``batch_axes``; without workers, ``data`` is one more axis of the batch."""
    workers = WORKERS if has_workers else None
    return workers, tuple(axis for axis in get_batch_axes(mesh) if axis != workers)


def assemble_step(
    loss_fn: Callable[..., Any],
    optimizer: optax.GradientTransformation,
    mesh: Mesh,
    *,
    has_workers: bool,
    **options: Any,
) -> Step:
    """``make_step`` with these options, and with the axes of :func:`axes_of_step`."""
    workers, batch_axes = get_step_axes(mesh, has_workers)
    return make_step(loss_fn, optimizer, mesh, workers, batch_axes=batch_axes, **options)


def lower_for_shapes(
    step: TrainStep, state: TrainState, batch: PyTree, *, is_placed: bool = True
) -> jax.stages.Lowered:
    """The program for an abstract state and the shapes of a global batch.

    A later call reuses it only if its batch comes in the same way: placed, or from the host.
    """
    if step.privacy is not None:
        present = jax.ShapeDtypeStruct(jax.tree.leaves(batch)[0].shape[:1], jnp.bool_)
        batch = PoissonSample(batch, present)
    if is_placed or step.placer.is_active:  # several processes always place their batches
        leaves, structure = jax.tree.flatten(batch)
        placed = [
            x.update(sharding=step.placer.sharding(x.shape, dim))
            for x, dim in zip(leaves, step.placer.get_sample_dims(batch), strict=True)
        ]
        batch = jax.tree.unflatten(structure, placed)
    return step.lower(step.stacked(state), batch)
