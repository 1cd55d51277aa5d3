"""Chooses the devices for the reference step of ``Trainer.verify``, and runs it there.

The reference is the user's program under plain ``jax.jit``, without its sharding constraints. It
runs on one device if it fits. Otherwise its weights are sharded, preferably on a different mesh
than the Trainer's.
"""

import dataclasses
import functools
import math
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from jdml import plan
from jdml._typing import PyTree
from jdml.compiler.planning.costs import TaskCosts
from jdml.compiler.planning.mesh import build_mesh, format_mesh, mesh_to_layout
from jdml.rewrite import remat_options
from jdml.rewrite.calls import with_rewritten_jaxpr
from jdml.runtime.messages import all_gather
from jdml.sharding import infer_specs, optimizer_specs
from jdml.sharding.divisibility import fit_spec
from jdml.sharding.host_arrays import put_local_shards
from jdml.sharding.host_copy import HostCopy
from jdml.sharding.programs.memory import peak_bytes
from jdml.sharding.samples import resolve_sample_dims, sample_spec
from jdml.tracing.primitives import OpKind, get_op_kind
from jdml.tracing.walk import walk_equations
from jdml.train.step.assembly import get_batch_axes
from jdml.train.step.offload import HOST
from jdml.trainer.compilation.step import BuiltStep
from jdml.trainer.task.task import Task
from jdml.verification.constraints import is_constraint, without_constraints


class ReferenceLayout(NamedTuple):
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
        layout = plan.Layout() if self.specs is None else mesh_to_layout(self.mesh)
        return _fits(task, list(self.mesh.devices.flat), layout, free, num_copies)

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
        if isinstance(x, jax.Array) and x.sharding.memory_kind == HOST:
            x = HostCopy(x).to_array("device")
        return put_local_shards(x, NamedSharding(self.mesh, spec))

    def compile(
        self, function: Callable[[PyTree], PyTree], arrays: PyTree
    ) -> tuple[Callable[[PyTree], PyTree], int]:
        """Compiles ``function(arrays)``, and returns it with its peak bytes per device."""
        if any(map(is_constraint, walk_equations(self.task.jaxpr))):
            function = with_rewritten_jaxpr(function, lambda jaxpr, _: without_constraints(jaxpr))
        jitted = jax.jit(function, compiler_options=remat_options(self.mesh))
        size = self._call_on_mesh(lambda x: peak_bytes(jitted.lower(x).compile()), arrays)
        return functools.partial(self._call_on_mesh, jitted), max(all_gather(size))

    def _call_on_mesh(self, function: Callable[[PyTree], Any], arrays: PyTree) -> Any:
        with jax.set_mesh(self.mesh):
            return jax.block_until_ready(function(arrays))


def find_reference_layout(
    planned: BuiltStep, task: Task, free: float, num_copies: int
) -> ReferenceLayout | None:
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
    if _fits(task, devices, plan.Layout(), free, num_copies):
        # Keep the full mesh if several processes must take part, or if the model has a shard_map
        # that refers to the mesh. Every device then repeats the same work.
        if jax.process_count() == 1 and not has_regions:
            # Take the first device, and keep every axis with size 1.
            mesh = Mesh(mesh.devices[(slice(1),) * mesh.devices.ndim], mesh.axis_names)
        return ReferenceLayout("one device", planned.task, mesh)
    if has_regions:  # The compiler will show whether this fits.
        specs = planned.plan.specs.value
    else:
        case = _make_loss_case(task, devices)
        possible = (x for x in case.layouts() if not case.refusal(x))
        fitting = [x for x in possible if _fits(task, devices, x, free, num_copies)]
        if not fitting:
            return None
        # Prefer a different layout than the step's, so that a compiler bug does not affect both.
        layout = min(fitting, key=lambda x: (x == mesh_to_layout(mesh), x.model, x.data))
        mesh = build_mesh(layout.sizes, devices)
        specs = infer_specs(task.loss, task.params, task.batch, mesh, **task.loss_keywords)
    name = f"{format_mesh(mesh)}, because with this batch the model fits no single device"
    return ReferenceLayout(name, planned.task, mesh, specs)


def _make_loss_case(task: Task, devices: list[Any]) -> plan.LossCase:
    """Returns the cost model's input for the full batch, without micro-batches or remat.

    Without remat, the estimate does not depend on the device's memory, so any value will do.
    """
    case = TaskCosts(task, devices, "none").model.case(plan.Layout(), 1e15)
    return dataclasses.replace(case, accumulate=1, more_axes=())


def _fits(task: Task, devices: list[Any], layout: plan.Layout, free: float, copies: int) -> bool:
    memory = (
        _make_loss_case(task, devices[: math.prod(layout.sizes.values())]).predict(layout).memory
    )
    return memory.total + copies * memory.parameters <= free
