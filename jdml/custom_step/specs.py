"""Chooses the partition spec of every leaf of a step. The first source that applies wins:

1. ``in_shardings``, the sharding of an array that is already on the mesh, or ``out_shardings``;
2. the batch dim and the positions, for the batch;
3. ``rules=``, or the leaf's Flax annotation;
4. the spec of an array with which the step combines the leaf elementwise, such as a loss's weight;
5. inference on the whole step, for weights that no loss reads;
6. the spec of a weight of the same shape, also for a stack of its copies;
7. inference on the whole step for other state, and replication for the rest.

The user's specs name the axes of the user's mesh. The chosen specs are for the planner's mesh.
"""

import functools
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import jax
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from jdml._typing import PyTree
from jdml.compiler.gradient_passes.auto_sharding.positions.dims import Positions
from jdml.compiler.gradient_passes.auto_sharding.positions.search import find_positions
from jdml.compiler.gradient_passes.auto_sharding.weight_sharding import (
    choose_weight_sharding,
    has_weight_axis,
)
from jdml.compiler.planning.annotations import (
    TOO_LARGE,
    ModelAnnotations,
    describe_ignored_annotations,
    describe_unused_rule_axes,
    is_same_layout,
    list_own_axes,
)
from jdml.compiler.planning.positions import shards_positions
from jdml.custom_step.analysis.dim_sources import DimsKey
from jdml.custom_step.analysis.roles import StepAnalysis
from jdml.sharding.batches.samples import make_batch_spec
from jdml.sharding.mesh import SEQ, WORKERS, get_batch_axes
from jdml.sharding.rules import Rules
from jdml.sharding.specs import specs as specs_by_rules
from jdml.sharding.user_mesh.explicit import with_auto_axes
from jdml.sharding.user_mesh.roles import UserMesh, rename_spec
from jdml.step.layout.losses import count_batch_shards


def get_mesh_sharding(array: Any) -> NamedSharding | None:
    """Returns the sharding of an array or of its type with Auto axes; None if it has no mesh."""
    sharding = getattr(array, "sharding", None)
    if not (isinstance(sharding, NamedSharding) and isinstance(sharding.mesh, Mesh)):
        return None
    return sharding.update(mesh=with_auto_axes(sharding.mesh))


def find_step_positions(analysis: StepAnalysis, mesh: Mesh) -> Positions | None:
    """Returns the dims of the whole step that jdml shards over ``seq``, if any."""
    if not shards_positions(analysis.step.options, mesh):
        return None
    graph = analysis.build_marked_graph(sorted(analysis.weights))
    return find_positions(graph, mesh.shape[SEQ], count_batch_shards(mesh))


def choose_batch_specs(analysis: StepAnalysis, mesh: Mesh) -> dict[int, P]:
    """Returns the spec of each leaf of the batch."""
    axes = tuple(axis for axis in get_batch_axes(mesh) if mesh.shape[axis] > 1)
    positions = find_step_positions(analysis, mesh)
    specs = {}
    for index, dim in analysis.batch_dims.items():
        array = analysis.leaves[index]
        position_dim = None
        if positions is not None:
            position_dim = positions.find_sharded_dim(positions.graph.scope.arguments[index])
        specs[index] = make_batch_spec(array.shape, mesh, dim, axes, position_dim)
    return specs


class ChosenSpecs(NamedTuple):
    """The spec of each leaf, with messages, and whether annotations have overridden the planner."""

    specs: list[P]
    notes: list[str]
    has_annotated_specs: bool


def choose_specs(
    analysis: StepAnalysis,
    mesh: Mesh,
    shardings: Sequence[NamedSharding | None],
    loss_weight_specs: Mapping[DimsKey, P],
) -> ChosenSpecs:
    """Returns the spec of each leaf, and messages on which annotations were used.

    Args:
      analysis: The roles of the leaves.
      mesh: The planner's mesh; with ``workers=``, the part that holds one model replica.
      shardings: The current sharding of each leaf that is on a mesh.
      loss_weight_specs: The planner's specs for the weights of the losses.
    """
    leaves = analysis.leaves
    keys = list(map(analysis.get_dims_key, leaves))
    user = _pair_with_user_mesh(analysis, mesh)
    shapes = [jax.ShapeDtypeStruct(leaf.shape, leaf.dtype) for leaf in leaves]
    annotations = _find_annotations(analysis, user, analysis.step.structure.unflatten(shapes))
    paths = _select_annotated_paths(analysis, annotations)
    notes = []
    overridden = []
    if rules := _get_user_rules(analysis, user):
        by_rules = _apply_rules(analysis, shapes, user.mesh, rules)
        step = analysis.step
        notes += describe_unused_rule_axes(
            by_rules.values(), user.mesh, step.tracer.user, step.options
        )
        # An optimizer's moments inherit their weight's annotation. Ignore it, so that they get the
        # weight's spec even if a rule for its path has overridden the annotation.
        weight_keys = {keys[index] for index in analysis.weights}
        others = {index: path for index, path in paths.items() if keys[index] not in weight_keys}
        specs = annotations.read_specs(others) | _to_planner_specs(by_rules, user)
    else:
        specs = annotations.read_specs(paths)
        for index in sorted(analysis.weights & specs.keys()):
            planned = loss_weight_specs.get(keys[index], specs[index])
            if not is_same_layout(specs[index], planned, mesh):
                overridden.append(paths[index])
        if overridden and not analysis.step.options.annotations_fit:
            notes.append(describe_ignored_annotations(overridden, TOO_LARGE))
            specs = {}
            overridden = []
    specs |= choose_batch_specs(analysis, mesh)
    # State starts in the layout in which the step returns it, so that one program serves all calls.
    pinned_results = _to_planner_specs(analysis.trace.pinned_results, user)
    for index, result in analysis.successors.items():  # each state leaf, and its new value
        if result in pinned_results and index not in analysis.batch_dims:
            specs[index] = pinned_results[result]
    specs |= _find_placed_specs(analysis, mesh, shardings)
    specs |= _to_planner_specs(analysis.step.pinned_leaves, user)
    if analysis.step.tracer.fixes_types:
        # Code for Explicit axes relies on its weights' shardings, so none may be inferred.
        specs = dict.fromkeys(analysis.weights, P()) | specs

    infer_specs = functools.cache(lambda: _infer_from_step(analysis, mesh))
    spec_by_key = dict(loss_weight_specs)
    for index in sorted(analysis.weights & specs.keys()):
        spec_by_key[keys[index]] = specs[index]
    for index in sorted(analysis.weights - specs.keys()):
        key = keys[index]
        if key not in spec_by_key:
            spec_by_key[key] = infer_specs()[key]
        specs[index] = spec_by_key[key]
    spec_by_shape = {leaves[index].shape: specs[index] for index in sorted(analysis.weights)}

    def choose_spec(index: int) -> P:
        if index in specs:
            return specs[index]
        leaf = leaves[index]
        key = keys[index]
        if key in spec_by_key:
            return spec_by_key[key]
        if leaf.size <= 1 or index in analysis.side_inputs:  # data that all examples share
            return P()
        # L-BFGS keeps a history [steps, *w.shape], whose rows are sharded like w.
        row_spec = spec_by_key.get(key[1:], P())
        if any(row_spec):
            return P(None, *row_spec)
        if leaf.shape in spec_by_shape:
            return spec_by_shape[leaf.shape]
        if index in analysis.successors:  # other state that the step updates
            return infer_specs()[key]
        return P()

    notes += annotations.describe_kept({index: specs[index] for index in analysis.weights})
    notes += annotations.describe_unused()
    return ChosenSpecs(list(map(choose_spec, range(len(leaves)))), notes, bool(overridden))


def _find_placed_specs(
    analysis: StepAnalysis, mesh: Mesh, shardings: Sequence[NamedSharding | None]
) -> dict[int, P]:
    """Returns the specs of the leaves that stay as they are on ``mesh``.

    A training step keeps a replicated weight only if another weight of its argument is sharded,
    which shows that the layout is deliberate.
    """
    infos = analysis.step.infos
    kept = {}
    replicated = {}
    for index, sharding in enumerate(shardings):
        if sharding is None or sharding.mesh != mesh:
            continue
        if analysis.step.options.zero and index in analysis.optimizer_leaves:
            continue  # It follows its weight, before ZeRO shards it further.
        if not sharding.is_fully_replicated:
            kept[index] = sharding.spec
        elif index not in analysis.batch_dims:
            replicated[index] = sharding.spec
    sharded_arguments = {infos[index].argument for index in analysis.weights & kept.keys()}
    for index, spec in replicated.items():
        is_deliberate = index in analysis.weights and infos[index].argument in sharded_arguments
        if is_deliberate or analysis.step.tracer.fixes_types or not analysis.is_training:
            kept[index] = spec
    return kept


def _pair_with_user_mesh(analysis: StepAnalysis, mesh: Mesh) -> UserMesh:
    """Gives ``mesh``, which may be one worker's, the axis names of the user's annotations."""
    user = analysis.step.tracer.user
    return UserMesh(Mesh(mesh.devices, user.mesh.axis_names) if user else mesh, mesh)


def _to_planner_specs(specs: Mapping[int, P], user: UserMesh) -> dict[int, P]:
    return {index: rename_spec(spec, user.planner_names) for index, spec in specs.items()}


def _get_user_rules(analysis: StepAnalysis, user: UserMesh) -> Rules | None:
    rules = analysis.step.options.rules
    return rules and rules.rename_axes(user.user_names)


def _find_annotations(analysis: StepAnalysis, user: UserMesh, tree: PyTree) -> ModelAnnotations:
    step = analysis.step
    return ModelAnnotations(
        tree,
        user,
        reserved_roles=[WORKERS] if step.options.workers else [],
        expected_names=list_own_axes(step.tracer.user, step.options),
        rules=_get_user_rules(analysis, user),
    )


def _select_annotated_paths(
    analysis: StepAnalysis, annotations: ModelAnnotations
) -> dict[int, str]:
    """Returns leaf index → path, for the leaves whose annotations may determine their specs."""
    step = analysis.step
    paths = {}
    for index, leaf in enumerate(annotations.leaves):
        if index in step.pinned_leaves:
            continue
        # An optimizer's factored moment has the names of its parameter, but fewer dims.
        if index not in analysis.weights and len(leaf.names or ()) != leaf.value.ndim:
            continue
        paths[index] = step.infos[index].path
    return paths


def choose_result_specs(analysis: StepAnalysis, mesh: Mesh) -> tuple[dict[int, P], list[str]]:
    """Returns result index → spec from annotations or Explicit types, and messages on the names."""
    user = _pair_with_user_mesh(analysis, mesh)
    annotations = _find_annotations(analysis, user, analysis.trace.results)
    specs = annotations.read_result_specs(
        skip={*analysis.successors.values(), *analysis.forwarded, *analysis.trace.pinned_results}
    )
    if not analysis.step.options.workers:
        specs = _to_planner_specs(analysis.step.tracer.result_specs, user) | specs
    return specs, annotations.describe_unused()


def _apply_rules(
    analysis: StepAnalysis, shapes: Sequence[Any], mesh: Mesh, rules: Rules
) -> dict[int, P]:
    """Applies ``rules=`` to the weights, with paths that are relative to their arguments."""
    step = analysis.step
    weights = [shape if index in analysis.weights else None for index, shape in enumerate(shapes)]
    variables, args = step.structure.unflatten(weights)
    trees = [*(variables.values() if variables else ()), *args]
    with_weights = filter(jax.tree.leaves, trees)
    specs = [specs_by_rules(tree, mesh, rules) for tree in with_weights]
    return dict(zip(sorted(analysis.weights), jax.tree.leaves(specs), strict=True))


def _infer_from_step(analysis: StepAnalysis, mesh: Mesh) -> dict[DimsKey, P]:
    """Runs the search of ``infer_specs`` on the whole step, for one leaf of each dims key."""
    state = sorted(analysis.successors.keys() - analysis.batch_dims.keys())
    leaf_by_key = {}
    for index in (*state, *sorted(analysis.weights)):
        leaf_by_key[analysis.get_dims_key(analysis.leaves[index])] = index
    if not has_weight_axis(mesh.shape):
        return dict.fromkeys(leaf_by_key, P())
    graph = analysis.build_marked_graph(list(leaf_by_key.values()))
    return dict(zip(leaf_by_key, choose_weight_sharding(graph, mesh.shape).specs, strict=True))
