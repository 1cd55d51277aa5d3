"""Lists the layouts in which the reference of ``verify`` can run, the most independent first.

The less the shardings of the step and of the reference have in common, the more bugs ``verify`` can
find, and the more memory it needs:

1. Whole arrays on one device, or on one for each worker.
2. Another mesh than the step's, so that a compiler bug does not affect both sides.
3. The step's own shardings, with which the reference needs no copy of the state.

A sharded reference is still the user's program under plain ``jax.jit``. Only its arguments and
results have shardings, and XLA derives the rest.
"""

import dataclasses
import math
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import jax
import numpy as np
from jax.extend.core import JaxprEqn
from jax.sharding import Mesh, NamedSharding, Sharding, make_single_device_sharding
from jax.sharding import PartitionSpec as P

from jdml._typing import PyTree
from jdml.compiler.costs.layout import Layout
from jdml.compiler.costs.traced.case import TracedRun
from jdml.compiler.gradient_passes.auto_sharding.infer import infer_specs
from jdml.compiler.planning.costs import TaskCosts
from jdml.compiler.planning.mesh import build_mesh, format_mesh, mesh_to_layout
from jdml.compiler.task import LossTask
from jdml.sharding.batches.samples import resolve_sample_dims, sample_spec, tree_nbytes
from jdml.sharding.constrain import remove_spec_axes
from jdml.sharding.mesh import WORKERS, get_batch_axes
from jdml.sharding.multihost.arrays import is_key, put_local_shards
from jdml.sharding.trees.divisibility import fit_spec
from jdml.sharding.trees.host_copy import HostCopy
from jdml.step.layout.offload import HOST
from jdml.step.verify.step_under_test import StepRun, StepUnderTest

_SpecsByShape = dict[tuple[int, ...], P]


@dataclasses.dataclass(frozen=True)
class ReferenceLayout:
    """The shardings of the reference's arguments and results.

    Attributes:
      name: Where the reference runs, for the report.
      mesh: Its devices.
      specs: The specs of the weights, by shape. They also apply to the gradients and to the
        optimizer's state. If there are any, the batch is sharded too.
      kept_axes: The axes over which an array that is already on ``mesh`` stays sharded.
      not_compared: What a comparison in this layout cannot show.
    """

    name: str
    mesh: Mesh
    specs: _SpecsByShape = dataclasses.field(default_factory=dict)
    kept_axes: frozenset[str] = frozenset()
    not_compared: tuple[str, ...] = ()

    def place(self, run: StepRun, sample_dims: PyTree) -> StepRun:
        """Moves a run's results and inputs, or their types, to this layout; each array once."""
        batch = run.inputs.batch
        dims = resolve_sample_dims("verify", batch, sample_dims)
        batch_dims = dict(zip(map(id, jax.tree.leaves(batch)), dims, strict=True))
        moved = {}
        for array in jax.tree.leaves((run.outcome, run.inputs)):
            if id(array) not in moved:
                moved[id(array)] = move(array, self.get_sharding(array, batch_dims.get(id(array))))
        outcome, inputs = jax.tree.map(lambda array: moved[id(array)], (run.outcome, run.inputs))
        return run._replace(outcome=outcome, inputs=inputs)

    def get_sharding(self, array: Any, batch_dim: int | None = None) -> Sharding:
        """Returns where an array or its type belongs."""
        mesh = self.mesh
        if mesh.size == 1:
            return make_single_device_sharding(mesh.devices.flat[0])
        old = getattr(array, "sharding", None)
        if self.kept_axes and isinstance(old, NamedSharding) and old.mesh == mesh:
            spec = remove_spec_axes(old.spec, frozenset(mesh.axis_names) - self.kept_axes)
        elif self.specs and batch_dim is not None:
            spec = sample_spec(batch_dim, get_batch_axes(mesh))
            spec = fit_spec("verify", array.shape, spec, mesh, "replicate")
        else:
            spec = self._get_weight_spec(np.shape(array))
        return NamedSharding(mesh, spec)

    def _get_weight_spec(self, shape: tuple[int, ...]) -> P:
        """Returns the spec of a weight with this shape, which may be stacked, as by a scan."""
        for num_stacked in range(len(shape)):
            if shape[num_stacked:] in self.specs:
                return P(*[None] * num_stacked, *self.specs[shape[num_stacked:]])
        return P()


def iter_layouts(step: StepUnderTest, run: StepRun, free: float) -> Iterator[ReferenceLayout]:
    """Yields the layouts. Another mesh must be estimated to fit in ``free`` bytes per device."""
    mesh = step.mesh
    yield _make_unsharded_layout(step)
    if mesh.size == (step.num_workers if step.has_worker_dim else 1):
        return  # There are no further devices to shard over.
    if run.tasks and not step.has_worker_dim and not step.is_tied_to_mesh:
        largest = run.tasks[0]
        # A task is a loss with the shapes of its arguments. Its memory estimate covers the state
        # and the gradients, but not the results of the step and of the reference.
        num_copies = 2 * tree_nbytes(run.outcome) / max(tree_nbytes(largest.params), 1)
        other = _choose_mesh(largest, mesh, free, num_copies)
        if other is not None and mesh_to_layout(other) != mesh_to_layout(mesh):
            specs = [_infer_weight_specs(task, other) for task in run.tasks]
            yield ReferenceLayout(_name_sharded(other), other, _index_by_shape(run.tasks, specs))
    planned_specs = [plan.specs.value for plan in step.list_plans()]
    yield ReferenceLayout(
        _name_sharded(mesh),
        mesh,
        _index_by_shape(run.tasks, planned_specs),
        kept_axes=frozenset(mesh.axis_names),
        not_compared=("XLA's handling of the state's shardings, which both sides use",),
    )


def _make_unsharded_layout(step: StepUnderTest) -> ReferenceLayout:
    mesh = step.mesh
    name = "one device"
    if step.num_workers > 1:
        name = f"{step.num_workers} workers of one device each"
    if step.has_worker_dim:
        return ReferenceLayout(name, mesh, kept_axes=frozenset({WORKERS}))
    if mesh.is_multi_process or step.is_tied_to_mesh:
        return ReferenceLayout(name, mesh)  # Every device repeats the same work.
    first_device = mesh.devices[(slice(1),) * mesh.devices.ndim]
    return ReferenceLayout(name, Mesh(first_device, mesh.axis_names))


def _name_sharded(mesh: Mesh) -> str:
    return f"{format_mesh(mesh)}, sharded because with this batch the model fits no single device"


def _infer_weight_specs(task: LossTask, mesh: Mesh) -> PyTree:
    """Infers specs for ``mesh``, ignoring the user's annotations, which are for the step's mesh."""
    return infer_specs(task.loss, task.params, task.batch, mesh, **task.loss_keywords)


def _index_by_shape(tasks: Sequence[LossTask], specs: Sequence[PyTree]) -> _SpecsByShape:
    """Returns the spec of the first weight of each shape, given the specs of each task."""
    weights = jax.tree.leaves([task.params for task in tasks])
    by_shape: _SpecsByShape = {}
    for weight, spec in zip(weights, jax.tree.leaves(specs), strict=True):
        by_shape.setdefault(weight.shape, spec)
    return by_shape


def is_estimated_to_fit(task: LossTask, mesh: Mesh, free: float, num_copies: float) -> bool:
    """Checks whether some layout has ``free`` bytes for a task and copies of its parameters."""
    if _estimate_bytes(task, list(mesh.devices.flat), Layout(), num_copies) <= free:
        return True
    return _choose_mesh(task, mesh, free, num_copies) is not None


def _choose_mesh(task: LossTask, step_mesh: Mesh, free: float, num_copies: float) -> Mesh | None:
    """Returns a mesh that is estimated to fit, and the step's only if no other does.

    It prefers the least tensor parallelism, and then the fewest replicas of the weights.
    """
    devices = list(step_mesh.devices.flat)
    case = _make_loss_case(task, devices)
    fitting = []
    for layout in case.layouts():
        is_possible = not case.refusal(layout)
        if is_possible and _estimate_bytes(task, devices, layout, num_copies) <= free:
            fitting.append(layout)
    if not fitting:
        return None
    layout = min(fitting, key=lambda x: (x == mesh_to_layout(step_mesh), x.model, x.data))
    return build_mesh(layout.sizes, devices)


def _estimate_bytes(
    task: LossTask, devices: Sequence[Any], layout: Layout, num_copies: float
) -> float:
    num_devices = math.prod(layout.sizes.values())
    memory = _make_loss_case(task, devices[:num_devices]).predict(layout).memory
    return memory.total + num_copies * memory.parameters


def _make_loss_case(task: LossTask, devices: Sequence[Any]) -> TracedRun:
    """Returns the cost model's input for the full batch, without micro-batches or remat.

    Without remat, the estimate does not depend on the device's memory, so any value will do.
    """
    case = TaskCosts(task, devices, "none").model.get_run(Layout(), 1e15)
    return dataclasses.replace(case, accumulate=1, more_axes=())


def refers_to_devices(constants: Iterable[Any], equations: Iterable[JaxprEqn]) -> bool:
    """Checks for a sharded constant, a ``shard_map``, or a ``jit`` or ``device_put`` on a mesh."""
    shardings = [getattr(constant, "sharding", None) for constant in constants]
    for equation in equations:
        if equation.params.get("mesh") is not None:
            return True
        shardings += map(equation.params.get, ("in_shardings", "out_shardings", "devices"))
    return any(isinstance(sharding, NamedSharding) for sharding in jax.tree.leaves(shardings))


def move(array: Any, sharding: Any) -> Any:
    """Places an array or its type, and leaves no copy of it on the host."""
    if isinstance(array, jax.Array) and array.sharding.memory_kind == HOST:
        array = HostCopy(array).to_array("device")
    # JAX caches the host's copy for as long as the array lives, so move a temporary view. Such a
    # view cannot have a weak type.
    if _passes_through_host(array, sharding) and not array.weak_type:
        shards = [shard.data for shard in array.addressable_shards]
        array = jax.make_array_from_single_device_arrays(array.shape, array.sharding, shards)
    # Simulated devices can deadlock if several programs with collectives are queued.
    return jax.block_until_ready(put_local_shards(array, sharding))


def _passes_through_host(array: Any, sharding: Sharding) -> bool:
    if not isinstance(array, jax.Array) or is_key(array) or not array.is_fully_addressable:
        return False
    return not (array.is_fully_replicated or array.sharding.is_equivalent_to(sharding, array.ndim))
