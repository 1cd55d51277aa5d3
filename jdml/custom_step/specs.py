"""Chooses the partition spec of every leaf of a step. The first source that applies wins:

1. the sharding of an array that is already on the mesh;
2. the batch dim, for the batch;
3. ``rules=``, or the leaf's Flax annotation;
4. the spec of an array with which the step combines the leaf elementwise, such as a loss's weight;
5. inference on the whole step, for weights that no loss reads;
6. the spec of a weight of the same shape, for a copy that this step does not update.
"""

import functools
from collections.abc import Mapping, Sequence
from typing import Any

import jax
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from jdml._checks import quoted
from jdml.custom_step.analysis import DimsKey, StepAnalysis
from jdml.sharding.annotations import AnnotationReader
from jdml.sharding.auto.weight_sharding import choose_weight_sharding, has_weight_axis
from jdml.sharding.divisibility import count_shards
from jdml.sharding.explicit import with_auto_axes
from jdml.sharding.samples import sample_spec
from jdml.sharding.specs import specs as specs_by_rules
from jdml.train.step.assembly import get_batch_axes


def get_mesh_sharding(x: Any) -> NamedSharding | None:
    """Returns the sharding of an array or of its type with Auto axes; None if it has no mesh."""
    sharding = getattr(x, "sharding", None)
    if not (isinstance(sharding, NamedSharding) and isinstance(sharding.mesh, Mesh)):
        return None
    return sharding.update(mesh=with_auto_axes(sharding.mesh))


def get_batch_spec(shape: Sequence[int], dim: int, mesh: Mesh) -> P:
    """Shards ``dim`` over the batch axes, or replicates the array if they do not divide it."""
    axes = tuple(axis for axis in get_batch_axes(mesh) if mesh.shape[axis] > 1)
    return sample_spec(dim, axes) if axes and shape[dim] % count_shards(axes, mesh) == 0 else P()


def choose_specs(
    analysis: StepAnalysis,
    mesh: Mesh,
    shardings: Sequence[NamedSharding | None],
    of_losses: Mapping[DimsKey, P],
) -> tuple[list[P], list[str]]:
    """Returns the spec of each leaf, and messages on annotations that were not used.

    Args:
      analysis: The roles of the leaves.
      mesh: The mesh; with workers, that of one worker.
      shardings: The current sharding of each leaf that is on a mesh.
      of_losses: The planner's specs for the weights of the losses.
    """
    leaves = analysis.leaves
    keys = list(map(analysis.get_dims_key, leaves))
    specs, notes = _read_annotations(analysis, mesh)
    for i, dim in analysis.batch_dims.items():
        specs[i] = get_batch_spec(leaves[i].shape, dim, mesh)
    specs |= _find_placed_specs(analysis, mesh, shardings)
    by_key = dict(of_losses) | {keys[i]: specs[i] for i in sorted(analysis.weights & specs.keys())}
    inferred = functools.cache(lambda: _infer_from_step(analysis, mesh))
    for i in sorted(analysis.weights - specs.keys()):
        specs[i] = by_key[keys[i]] = by_key[keys[i]] if keys[i] in by_key else inferred()[keys[i]]
    by_shape = {leaves[i].shape: specs[i] for i in sorted(analysis.weights)}

    def follow_weights(i: int) -> P:
        key = keys[i]
        if leaves[i].size <= 1 or key in by_key:
            return by_key.get(key, P())
        if key[1:] in by_key and any(by_key[key[1:]]):  # a stack of copies, as in L-BFGS
            return P(None, *by_key[key[1:]])
        if leaves[i].shape in by_shape:
            return by_shape[leaves[i].shape]
        return inferred()[key] if i in analysis.successors else P()

    return [specs[i] if i in specs else follow_weights(i) for i in range(len(leaves))], notes


def _find_placed_specs(
    analysis: StepAnalysis, mesh: Mesh, shardings: Sequence[NamedSharding | None]
) -> dict[int, P]:
    """Returns the specs of the leaves that stay as they are on ``mesh``.

    A training step keeps a replicated weight only if another weight of its argument is sharded,
    which shows that the layout is deliberate.
    """
    infos = analysis.step.infos
    placed = {i: x for i, x in enumerate(shardings) if x is not None and x.mesh == mesh}
    sharded = {i for i, x in placed.items() if not x.is_fully_replicated}
    laid_out = {infos[i].argument for i in sharded & analysis.weights}

    def stays_replicated(i: int) -> bool:
        if i in analysis.batch_dims:
            return False
        return not analysis.is_training or (i in analysis.weights and infos[i].argument in laid_out)

    return {i: x.spec for i, x in placed.items() if i in sharded or stays_replicated(i)}


def _read_annotations(analysis: StepAnalysis, mesh: Mesh) -> tuple[dict[int, P], list[str]]:
    """Returns the specs from ``rules=`` or from Flax's metadata, and messages on unused names."""
    step = analysis.step
    shapes = [jax.ShapeDtypeStruct(x.shape, x.dtype) for x in analysis.leaves]
    if step.options.rules is not None:
        return _apply_rules(analysis, shapes, mesh), []
    reader = AnnotationReader(step.structure.unflatten(shapes), mesh)
    specs = {}
    for i, leaf in enumerate(reader.leaves):
        # An optimizer's factored moment has the names of its parameter, but fewer dims.
        if i not in analysis.weights and len(leaf.names or ()) != leaf.value.ndim:
            continue
        if (spec := reader.read_spec(leaf, step.infos[i].path)) is not None:
            specs[i] = spec
    return specs, _describe_unused_names(reader, mesh)


def choose_result_specs(analysis: StepAnalysis, mesh: Mesh) -> tuple[dict[int, P], list[str]]:
    """Returns result index → spec for new annotated arrays, and messages on unused names."""
    reader = AnnotationReader(analysis.trace.results, mesh, analysis.step.options.rules)
    specs = reader.read_result_specs(skip={*analysis.successors.values(), *analysis.forwarded})
    return specs, _describe_unused_names(reader, mesh)


def _describe_unused_names(reader: AnnotationReader, mesh: Mesh) -> list[str]:
    if not reader.unused_names or mesh.size == 1:
        return []
    note = (
        f"the annotations name {quoted(sorted(reader.unused_names), 6)}, but the mesh has no such "
        "axis of several devices, so these specs are inferred; to use them, pass mesh=, and rules= "
        "for logical names"
    )
    return [note]


def _apply_rules(analysis: StepAnalysis, shapes: Sequence[Any], mesh: Mesh) -> dict[int, P]:
    """Applies ``rules=`` to the weights, with paths that are relative to their arguments."""
    step = analysis.step
    assert step.options.rules is not None
    weights = [x if i in analysis.weights else None for i, x in enumerate(shapes)]
    variables, args = step.structure.unflatten(weights)
    trees = [*(variables.values() if variables else ()), *args]
    specs = [specs_by_rules(x, mesh, step.options.rules) for x in trees if jax.tree.leaves(x)]
    return dict(zip(sorted(analysis.weights), jax.tree.leaves(specs), strict=True))


def _infer_from_step(analysis: StepAnalysis, mesh: Mesh) -> dict[DimsKey, P]:
    """Runs the search of ``infer_specs`` on the whole step, for one leaf of each dims key."""
    others = sorted(analysis.successors.keys() - analysis.batch_dims.keys())
    indices = {
        analysis.get_dims_key(analysis.leaves[i]): i for i in (*others, *sorted(analysis.weights))
    }
    if not has_weight_axis(mesh.shape):
        return dict.fromkeys(indices, P())
    graph = analysis.build_marked_graph(list(indices.values()))
    return dict(zip(indices, choose_weight_sharding(graph, mesh.shape).specs, strict=True))
