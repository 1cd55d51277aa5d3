"""Detects *static fields*: arrays in the batch that all examples share, and so have no batch dim.

An example is the land mask in a batch of weather maps. Processes must not concatenate such arrays,
and devices and micro-batches must not split them. Unless the user has passed ``sample_dims`` (each
array's batch dim), ``make_task`` finds them from how the loss uses their dims, and sets None there.
"""

import dataclasses
from collections.abc import Callable, Collection

import jax

from jdml._checks import abridged
from jdml.compiler.analysis.static_fields import find_crossed_arrays, find_static_fields
from jdml.compiler.analysis.trace import build_graph
from jdml.sharding.paths import leaves_with_paths
from jdml.train.task.batches import BatchReader
from jdml.train.task.options import TrainerOptions
from jdml.train.task.task import Task


def trace_with_static_fields(
    trace: Callable[[], Task], reader: BatchReader, options: TrainerOptions
) -> Task:
    """Returns the task from ``trace``, with its static fields marked in ``sample_dims``.

    ``trace`` traces the loss for ``reader.example``, the batch's shapes after concatenating all
    processes' batches. It runs again after ``join_all_but`` has exempted the fields from that.
    ``reader.equal_paths`` are the arrays of the example that are equal in all processes.
    """
    if options.sample_dims != 0 or options.privacy is not None:
        return trace()
    reader.join_all_but(())  # At first, no array is exempt.
    try:
        task = trace()
    except TypeError, ValueError:  # A concatenated field may cause a shape error.
        if not (paths := _find_in_own_batch(trace, reader)):
            raise
    else:
        paths = _find_paths(task, reader)
        if not (paths and reader.is_joined):
            return _mark_static_fields(task, paths)
    reader.join_all_but(paths)
    return _mark_static_fields(trace(), paths)


def _find_in_own_batch(trace: Callable[[], Task], reader: BatchReader) -> list[str]:
    """Finds the fields in a trace with one process's batch; none if that fails too."""
    if not reader.equal_paths:
        return []
    reader.join_all_but([path for path, _ in leaves_with_paths(reader.example)])
    try:
        return _find_paths(trace(), reader)
    except TypeError, ValueError:
        return []
    finally:
        reader.join_all_but(())


def _find_paths(task: Task, reader: BatchReader) -> list[str]:
    """Returns the paths of the static fields."""
    named = leaves_with_paths(task.batch)
    user_mesh = task.tracer.user
    # With Explicit axes, the loss has been traced with the batch's shardings in its types.
    if user_mesh is not None and user_mesh.mesh.explicit_axes:
        return []
    if not (reader.equal_paths or _has_matching_sizes(task)):
        return []
    graph = build_graph(task.jaxpr)
    num_params = len(jax.tree.leaves(task.params))
    start = num_params + len(jax.tree.leaves(task.model_state))
    arrays = graph.scope.arguments[start:]
    path_by_array = dict(zip(arrays, (path for path, _ in named), strict=False))
    fields = find_static_fields(graph, list(path_by_array), graph.scope.arguments[:num_params])
    # With several processes, the values help: an array that differs between them holds examples,
    # and an equal one is a field also if the loss combines each of its rows with each example.
    if reader.is_joined:
        equal = [array for array, path in path_by_array.items() if path in reader.equal_paths]
        examples = [array for array in path_by_array if array not in equal]
        fields += find_crossed_arrays(graph, equal, examples)
        fields = [array for array in equal if array in fields]
    return [path_by_array[array] for array in fields]


def _has_matching_sizes(task: Task) -> bool:
    """Checks cheaply whether an array's dim 0 has the size of a later dim, or of a parameter's."""
    shapes = [leaf.shape for leaf in jax.tree.leaves(task.batch) if leaf.shape]
    sizes = {size for leaf in jax.tree.leaves(task.params) for size in leaf.shape}
    sizes |= {size for shape in shapes for size in shape[1:]}
    return len(shapes) > 1 and any(shape[0] in sizes for shape in shapes)


def _mark_static_fields(task: Task, paths: Collection[str]) -> Task:
    if not paths:
        return task
    dims = []
    for path, leaf in leaves_with_paths(task.batch):
        dims.append(0 if leaf.shape and path not in paths else None)
    sample_dims = jax.tree.unflatten(jax.tree.structure(task.batch), dims)
    options = dataclasses.replace(task.options, sample_dims=sample_dims)
    return task.replace(options=options, has_static_fields=True).with_notes(
        f"all examples share {abridged(list(map(repr, paths)), 4)}, judging by the loss; "
        "sample_dims= with a dim for each array overrides this"
    )
