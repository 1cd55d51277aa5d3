"""Finds the user's own mesh, and traces the Trainer's task for it.

``mesh=`` decides if it is given. Otherwise the *ambient* mesh is a candidate: that of
``jax.set_mesh``, or the one that the weights are on. The Trainer adopts it if the program needs it,
or if it suits the program and cannot change its result. Otherwise jdml plans a mesh later.
"""

import dataclasses
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
from jax.sharding import Mesh
from jax.sharding import PartitionSpec as P

from jdml._typing import PyTree
from jdml.compiler.pipeline.pipeline import Pipeline
from jdml.compiler.planning.costs import TaskCosts
from jdml.compiler.planning.joined_batches import check_no_pairing_in_loss
from jdml.compiler.planning.mesh_search import plan_mesh
from jdml.compiler.planning.sharding_plan import infer_param_specs
from jdml.compiler.step_plan import Decision
from jdml.sharding.constrain import remove_spec_axes
from jdml.sharding.mesh import WORKERS
from jdml.sharding.paths import broadcast_specs
from jdml.sharding.user_mesh.roles import UserMesh, rename_spec
from jdml.step.capture.user_mesh import (
    find_mesh_of_arrays,
    find_user_mesh,
    get_planner_mesh,
    translate_options,
)
from jdml.train.task.batches import BatchReader
from jdml.train.task.make import InitialModel, make_task
from jdml.train.task.options import TrainerOptions
from jdml.train.task.task import Task
from jdml.train.task.user_mesh.boundary import hiding_user_mesh
from jdml.train.task.user_mesh.model_tracer import ModelTracer


class MeshChoice(NamedTuple):
    """A task, and the planner's view of the user's mesh; None if the mesh is to be planned."""

    task: Task
    mesh: Decision[Mesh] | None


class MeshChooser[InitialT: InitialModel]:
    """Chooses the mesh for the arguments of ``Trainer``.

    Args:
      create_initial: Returns the model's initial weights, given the user's mesh as ``user``.

    Attributes:
      initial: The model's initial weights.
      reader: Converts the user's batches.
    """

    def __init__(
        self,
        create_initial: Callable[..., InitialT],
        loss_fn: Callable[..., Any],
        optimizer: Any,
        batch: PyTree,
        options: TrainerOptions,
        log: Callable[[str], None],
    ) -> None:
        self._loss_fn = loss_fn
        self._optimizer = optimizer
        self._options = options
        self._set_mesh = find_user_mesh(options)  # by mesh= or by jax.set_mesh
        user = self._set_mesh.value if self._set_mesh else None
        with hiding_user_mesh(user):
            self.initial = create_initial(user=user)
            self.reader = BatchReader(batch, options.host_batch, options.sample_dims, log)

    def choose(self) -> MeshChoice:
        """Returns the task with its mesh."""
        task, mesh = self._choose()
        if self.reader.is_joined and not task.loss_per_worker:
            with hiding_user_mesh(task.tracer.user):
                check_no_pairing_in_loss(task)
        return MeshChoice(task, mesh)

    def _choose(self) -> MeshChoice:
        options = self._options
        shardings = self.initial.layout.shardings.values()
        reason = "the weights are already on it"
        found = self._set_mesh or find_mesh_of_arrays(options, shardings, reason)
        if found is None:
            return MeshChoice(self._trace(None), None)
        is_required = options.mesh is not None or options.axis_roles
        # The task stays None if the program needs the user's mesh.
        task = None if is_required else self._try_without_mesh()
        if task is None or self._should_adopt(found.value, task):
            return self._adopt(found)
        if self._set_mesh or found.value.needs_translation:
            sizes = dict(found.value.mesh.shape)
            task = task.with_notes(f"to train on your own mesh, {sizes}, pass it as mesh=")
        return MeshChoice(task, None)

    def _make_tracer(self, user: UserMesh | None) -> ModelTracer:
        return ModelTracer(user, self.initial.layout, self.reader, self._options)

    def _trace(self, user: UserMesh | None) -> Task:
        options = self._options
        if user is not None and options.mesh is None:
            options = dataclasses.replace(options, mesh=user.mesh)
        options = translate_options(options, user)
        tracer = self._make_tracer(user)
        with hiding_user_mesh(user):
            return make_task(
                self.initial, self._loss_fn, self._optimizer, self.reader, options, tracer
            )

    def _try_without_mesh(self) -> Task | None:
        try:
            return self._trace(None)
        except Exception:  # An error unrelated to the mesh recurs in the trace with the mesh.
            return None

    def _adopt(self, mesh: Decision[UserMesh]) -> MeshChoice:
        """Traces the task for the user's mesh, and keeps the layout of the user's weights."""
        user = mesh.value
        _check_custom_pipeline(self._loss_fn, user)
        task = self._trace(user)
        if task.has_workers and WORKERS not in user.user_names:
            raise ValueError(
                f"Trainer: the optimizer's workers need an axis with the role {WORKERS!r}, but the "
                f"mesh is {dict(user.mesh.shape)}. Add one, or name it in axis_roles=."
            )
        # If mesh= already has the planner's axis names and types, the arrays' shardings are
        # ignored. The planner then applies the annotations, as on a mesh that it has chosen.
        if user.needs_translation or self._options.axis_roles or self._options.mesh is None:
            with hiding_user_mesh(user):
                task = _with_own_specs(task, user)
        return MeshChoice(task, get_planner_mesh(mesh))

    def _should_adopt(self, ambient: UserMesh, task: Task) -> bool:
        """Decides whether to adopt the ambient mesh for a task that can be traced without it."""
        has_all_devices = ambient.mesh.size == jax.device_count()
        # While a mesh with Auto axes is set, JAX rejects other devices and other worker axes.
        is_set_with_auto_axes = self._set_mesh is not None and not ambient.mesh.explicit_axes
        if is_set_with_auto_axes and (task.has_workers or not has_all_devices):
            return True
        # The sizes of the axes determine the result of workers and of FSDP's codec.
        if task.has_workers or self._options.fsdp_codec is not None:
            return False
        try:
            own_specs = self._make_tracer(ambient).read_own_specs(skips_misfits=False)
        except ValueError:  # The rules or the annotations are for another mesh.
            return False
        named_axes = set(jax.tree.leaves(list(map(tuple, own_specs.values()))))
        if not named_axes.issubset(ambient.mesh.axis_names):
            return False
        has_stages = ambient.planner_mesh.shape.get("stage", 1) > 1  # They may change the result.
        if task.model_loss.refers_to_mesh and not has_stages:
            return True
        # Weights on jdml's own axes usually come from jdml.load, or from another Trainer.
        if not self._set_mesh and not (
            ambient.needs_translation and named_axes and has_all_devices
        ):
            return False
        if named_axes and not has_stages:
            return True
        return not ambient.axes_without_role and _could_be_planned(ambient, task)


def _check_custom_pipeline(loss_fn: Any, user: UserMesh) -> None:
    """The step runs a ``Pipeline`` itself, so the tracer cannot translate its stages."""
    if not isinstance(loss_fn, Pipeline):
        return
    if user.user_names.get("stage", "stage") != "stage" or loss_fn.mesh.explicit_axes:
        raise ValueError(
            "Trainer: a pipeline of your own needs Auto axes, with its stages on one named "
            "'stage'. Create its mesh with jdml.make_mesh, or pass the loss for one device."
        )


def _could_be_planned(user: UserMesh, task: Task) -> bool:
    """Checks whether the mesh suits the batch and has enough memory, by the planner's estimate."""
    sizes = {axis: size for axis, size in user.planner_mesh.shape.items() if size > 1}
    options = dataclasses.replace(task.options, mesh=sizes)
    devices = list(user.mesh.devices.flat)
    with hiding_user_mesh(None):
        costs = TaskCosts(task.replace(options=options), devices, options.remat)
        try:
            return plan_mesh(costs, options.budget(devices)).fits_by_estimate
        except ValueError:
            return False


def _with_own_specs(task: Task, user: UserMesh) -> Task:
    """Sets ``specs=`` to the layout that the user gave the weights, and infers the rest."""
    tracer = task.tracer
    if not tracer.own_specs:
        return task
    structure: Any = jax.tree.structure(task.params)
    indices = range(structure.num_leaves)
    defaults = P()
    # A model that relies on Explicit shardings needs its other weights to stay replicated.
    if not tracer.fixes_types and not tracer.own_specs.keys() >= set(indices):
        defaults = infer_param_specs(task, user.planner_mesh)
    specs = broadcast_specs(defaults, task.params)
    reserved_axes: frozenset[str] = frozenset()
    if not tracer.has_given_specs:
        reserved_axes = frozenset(task.reserved_roles)
        note = "weights that are sharded on your mesh, or annotated for it, keep their layout"
        if task.has_workers:
            note += " within each worker"
        task = task.with_notes(note)
    for index in tracer.own_specs.keys() & indices:
        spec = rename_spec(tracer.own_specs[index], user.planner_names)
        specs[index] = remove_spec_axes(spec, reserved_axes)
    return task.replace(options=dataclasses.replace(task.options, specs=structure.unflatten(specs)))
