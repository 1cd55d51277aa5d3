"""Applies the model's sharding annotations to the Trainer's plan, as ``jdml.jit`` does.

``lay_out_task`` calls this once the plan has a mesh and parameter specs. Annotations, such as
``nnx.with_partitioning``, replace the inferred specs. Unlike ``rules=`` and ``specs=``, they often
come with someone else's model code, so they must neither cause an error nor change the result.
The task's *notes* are messages to log, which say what was kept or ignored.
"""

import dataclasses
from collections.abc import Sequence

import jax
from jax.sharding import Mesh
from jax.sharding import PartitionSpec as P

from jdml._checks import quoted
from jdml._typing import PyTree
from jdml.compiler.gradient_passes.auto_sharding.weight_sharding import has_weight_axis
from jdml.compiler.planning.annotations import (
    TOO_LARGE,
    ModelAnnotations,
    describe_ignored_annotations,
    describe_unused_rule_axes,
    is_same_layout,
    list_own_axes,
)
from jdml.compiler.planning.fsdp_exchange import has_user_codec
from jdml.compiler.step_plan import Decision, StepPlan
from jdml.sharding.mesh import WORKERS
from jdml.sharding.paths import leaves_with_paths
from jdml.sharding.presets import LOGICAL_NAMES
from jdml.sharding.rules import list_spec_axes
from jdml.sharding.trees.divisibility import count_shards
from jdml.sharding.user_mesh.roles import UserMesh
from jdml.train.task.task import Task

_ASK_FOR_ANNOTATIONS = "to use them anyway, pass rules=jdml.sharding.Rules()"


def with_annotations(task: Task, plan: StepPlan) -> tuple[Task, StepPlan]:
    """Returns the task with messages on its annotations, and the plan with their specs."""
    mesh = plan.mesh.value
    annotations = _find_annotations(task, mesh)
    task = _with_state_specs(task.replace(has_annotated_specs=False), annotations, mesh)
    if task.options.rules is not None and task.options.specs is None:
        by_rules = jax.tree.leaves(plan.specs.value)
        notes = describe_unused_rule_axes(by_rules, mesh, task.tracer.user, task.options)
        return task.with_notes(*notes, *annotations.describe_unused()), plan
    if task.tracer.has_given_specs:  # specs= overrides the annotations.
        return task, plan
    paths = _list_paths(task.params)
    annotated = annotations.read_specs(dict(enumerate(paths)))
    unused_notes = annotations.describe_unused()
    # On the user's own mesh, `MeshChooser` has passed them as specs=, with the arrays' shardings.
    if plan.specs.chosen_by == "user":
        return task.with_notes(*unused_notes), plan

    inferred = jax.tree.leaves(plan.specs.value)
    specs = [annotated.get(index, spec) for index, spec in enumerate(inferred)]
    changed_paths = []
    for path, spec, inferred_spec in zip(paths, specs, inferred, strict=True):
        if not is_same_layout(spec, inferred_spec, mesh):
            changed_paths.append(path)
    if changed_paths and (obstacle := _find_obstacle(task, mesh, specs)):
        note = describe_ignored_annotations(changed_paths, obstacle)
        return task.with_notes(note, *unused_notes), plan

    kept_notes = annotations.describe_kept(annotated)
    if kept_notes and mesh.shape.get("stage", 1) > 1:
        kept_notes[0] += " within each stage, where all layers take the specs of the first"
    task = task.with_notes(*kept_notes, *unused_notes)
    if not (kept_notes or changed_paths):
        return task, plan
    spec_tree = jax.tree.unflatten(jax.tree.structure(task.params), specs)
    decision = Decision(spec_tree, "user", "by the model's annotations")
    task = task.replace(has_annotated_specs=bool(changed_paths))
    return task, dataclasses.replace(plan, specs=decision)


def _find_annotations(task: Task, mesh: Mesh) -> ModelAnnotations:
    """Returns the annotations of the model's ``(params, state)``."""
    # `tracer.user` pairs the user's mesh, if any, with `mesh`, which may have other axis names.
    tracer, rules = task.tracer, task.options.rules
    if rules is not None and tracer.user is not None:
        rules = rules.rename_axes(tracer.user.user_names)
    # Annotations with these names may shard nothing, without a message about it.
    expected_names = list(list_own_axes(tracer.user, task.options))
    # The usual rules for these names replicate every weight under pure data parallelism too.
    if not has_weight_axis(mesh.shape):
        expected_names += LOGICAL_NAMES
    return ModelAnnotations(
        (task.params, task.initial_state),
        tracer.user or UserMesh(mesh, mesh),
        reserved_roles=[role for role in task.reserved_roles if mesh.shape.get(role, 1) > 1],
        expected_names=expected_names,
        rules=rules,
        axis_rules=tracer.axis_rules,
    )


def _list_paths(tree: PyTree) -> list[str]:
    return [path for path, _ in leaves_with_paths(tree)]


def _with_state_specs(task: Task, annotations: ModelAnnotations, mesh: Mesh) -> Task:
    """Returns the task with the specs of its annotated variables that are no parameters."""
    paths = dict(enumerate(_list_paths(task.initial_state), len(jax.tree.leaves(task.params))))
    annotated = annotations.read_specs(paths)
    specs = {paths[index]: spec for index, spec in annotated.items() if list_spec_axes(spec)}
    if specs and mesh.shape.get("stage", 1) > 1:
        note = f"a pipeline replicates {quoted(list(specs), 2)}, despite the annotations"
        return task.replace(state_specs={}).with_notes(note)
    return task.replace(state_specs=specs)


def _find_obstacle(task: Task, mesh: Mesh, specs: Sequence[P]) -> str:
    """Returns the reason why these specs must not replace the inferred ones, or ``""``."""
    if task.options.fsdp_codec is not None or has_user_codec(task):
        return f"the result of FSDP's codec depends on the specs; {_ASK_FOR_ANNOTATIONS}"
    if task.has_workers:  # The optimizer communicates, and may compress each shard separately.
        for method in task.find_methods(mesh.shape[WORKERS]):
            if method.depends_on_shards:
                return f"the result of {method.name} depends on the specs; {_ASK_FOR_ANNOTATIONS}"
    if not task.options.annotations_fit or _exceeds_memory(task, mesh, specs):
        return TOO_LARGE
    return ""


def _exceeds_memory(task: Task, mesh: Mesh, specs: Sequence[P]) -> bool:
    """Checks the parameters alone, which may be placed before the step's memory is planned."""
    if not task.checks_memory:
        return False
    num_bytes = 0
    for param, spec in zip(jax.tree.leaves(task.params), specs, strict=True):
        num_bytes += param.size * param.dtype.itemsize // count_shards(list_spec_axes(spec), mesh)
    num_stages = mesh.shape.get("stage", 1)
    return num_bytes > num_stages * task.options.budget(list(mesh.devices.flat)).usable
