"""Chooses the devices for the reference step of ``Trainer.verify``, and runs it there.

The reference is the user's program under plain ``jax.jit``, without its sharding constraints. It
runs on one device if it fits. Otherwise its weights are sharded, preferably on a different mesh
than the Trainer's.
"""

import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from jdml._typing import PyTree
from jdml.compiler.costs.layout import Layout
from jdml.compiler.loss_passes.calls import with_rewritten_jaxpr
from jdml.compiler.loss_passes.remat import remat_options
from jdml.compiler.planning.mesh import mesh_to_layout
from jdml.runtime.messages import all_gather
from jdml.sharding import optimizer_specs
from jdml.sharding.batches.samples import resolve_sample_dims, sample_spec
from jdml.sharding.mesh import get_batch_axes
from jdml.sharding.programs.memory import peak_bytes
from jdml.sharding.programs.unreadable import skipped_if_unreadable
from jdml.sharding.trees.divisibility import fit_spec
from jdml.step.verify.constraints import is_constraint, without_constraints
from jdml.step.verify.layout import (
    ONE_DEVICE,
    choose_reference_mesh,
    describe_sharded_reference,
    infer_reference_specs,
    is_estimated_to_fit,
    move,
)
from jdml.tracing.primitives import OpKind, get_op_kind
from jdml.tracing.walk import walk_equations
from jdml.trainer.compilation.step import BuiltStep
from jdml.trainer.task.task import Task


class ReferencePlacement(NamedTuple):
    """The placement of the reference step.

    Attributes:
      name: A description for the report, such as "one device".
      task: The Trainer's task.
      mesh: The devices that run the reference.
      specs: The parameters' specs, or None if all arrays are replicated.
    """

    name: str
    task: Task
    mesh: Mesh
    specs: PyTree = None

    def fits(self, task: Task, free: float, num_copies: int) -> bool:
        """Checks whether another task fits this layout; see :func:`find_reference_layout`."""
        layout = Layout() if self.specs is None else mesh_to_layout(self.mesh)
        return is_estimated_to_fit(task, list(self.mesh.devices.flat), layout, free, num_copies)

    def place(self, tree: PyTree) -> PyTree:
        """Puts arrays on the mesh, sharding each like the parameter with the same path, if any."""
        if self.specs is None:
            return jax.tree.map(lambda x: self._put(x, PartitionSpec()), tree)
        specs = optimizer_specs(tree, self.task.params, self.specs, mesh=self.mesh)
        return jax.tree.map(self._put, tree, specs)

    def place_batch(self, batch: PyTree) -> PyTree:
        """Puts the batch on the mesh, sharding it only if the parameters have specs."""
        leaves, structure = jax.tree.flatten(batch)
        axes = None if self.specs is None else get_batch_axes(self.mesh)
        dims = resolve_sample_dims("verify", batch, self.task.sample_dims)
        placed = [
            self._put(
                x, fit_spec("verify", x.shape, sample_spec(dim, axes), self.mesh, "replicate")
            )
            for x, dim in zip(leaves, dims, strict=True)
        ]
        return jax.tree.unflatten(structure, placed)

    def _put(self, x: Any, spec: PartitionSpec) -> jax.Array:
        return move(x, NamedSharding(self.mesh, spec))

    def compile(
        self, function: Callable[[PyTree], PyTree], arrays: PyTree
    ) -> tuple[Callable[[PyTree], PyTree], int]:
        """Compiles ``function(arrays)``, and returns it with its peak bytes per device."""
        if any(map(is_constraint, walk_equations(self.task.jaxpr))):
            function = with_rewritten_jaxpr(function, lambda jaxpr, _: without_constraints(jaxpr))
        jitted = jax.jit(function, compiler_options=remat_options(self.mesh))
        size = 0
        with skipped_if_unreadable("verify assumes that its reference fits in memory"):
            size = self._call_on_mesh(lambda x: peak_bytes(jitted.lower(x).compile()), arrays)
        return functools.partial(self._call_on_mesh, jitted), max(all_gather(size))

    def _call_on_mesh(self, function: Callable[[PyTree], Any], arrays: PyTree) -> Any:
        with jax.set_mesh(self.mesh):
            return jax.block_until_ready(function(arrays))


def find_reference_layout(
    planned: BuiltStep, task: Task, free: float, num_copies: int
) -> ReferencePlacement | None:
    """Returns the simplest layout that fits the task, ideally one device; None if none fits.

    Args:
      planned: The Trainer's step.
      task: The program that the reference runs.
      free: The available bytes per device.
      num_copies: The number of extra copies of the parameters that the comparison needs.
    """
    mesh, devices = planned.mesh, list(planned.mesh.devices.flat)
    has_regions = any(
        get_op_kind(x) is OpKind.SHARD_MAP for x in walk_equations(planned.task.jaxpr)
    )
    if is_estimated_to_fit(task, devices, Layout(), free, num_copies):
        # Keep the full mesh if several processes must take part, or if the model has a shard_map
        # that refers to the mesh. Every device then repeats the same work.
        if jax.process_count() == 1 and not has_regions:
            # Take the first device, and keep every axis with size 1.
            mesh = Mesh(mesh.devices[(slice(1),) * mesh.devices.ndim], mesh.axis_names)
        return ReferencePlacement(ONE_DEVICE, planned.task, mesh)
    if has_regions:  # The compiler will show whether this fits.
        specs = planned.plan.specs.value
    elif other_mesh := choose_reference_mesh(task, mesh, free, num_copies):
        mesh = other_mesh
        specs = infer_reference_specs(task, mesh)
    else:
        return None
    return ReferencePlacement(describe_sharded_reference(mesh), planned.task, mesh, specs)
