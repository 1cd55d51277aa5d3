"""Takes *static fields* out of the Trainer's batch, such as a land mask beside the weather.

By default, dim 0 of every array holds examples. But if the loss matches dim 0 of ``land[lat, lon]``
with dim 1 of ``weather[batch, lat, lon]``, every example needs the whole mask.
"""

import dataclasses

import jax
from jax.sharding import Mesh

from jdml._checks import abridged
from jdml.compiler.analysis.trace import build_graph
from jdml.frontends.trainer.task.task import Task
from jdml.sharding.batches.samples import batch_size_gcd, resolve_sample_dims
from jdml.sharding.paths import leaves_with_paths


def with_shared_static_fields(task: Task) -> Task:
    """Gives static fields None in ``sample_dims``, if their sizes keep the batch from dividing.

    Where that could change the result, it only adds a note.
    """
    num_parts = max(len(task.options.devices or jax.devices()), 2)  # or micro-batches on one device
    if task.sample_dims != 0 or task.batch_size % num_parts == 0:
        return task
    paths = _find_static_fields(task)
    if not paths:
        return task
    dims = []
    for path, leaf in leaves_with_paths(task.batch):
        dims.append(0 if leaf.shape and path not in paths else None)
    sample_dims = jax.tree.unflatten(jax.tree.structure(task.batch), dims)
    if batch_size_gcd(task.batch, sample_dims) <= task.batch_size:
        return task
    names = abridged(list(map(repr, paths)), 4)
    if _depends_on_parts(task):
        return task.with_notes(
            f"dim 0 of {names} counts as examples, but the loss uses it like a later dim of the "
            "batch; if all examples share such an array, give it None in sample_dims="
        )
    options = dataclasses.replace(task.options, sample_dims=sample_dims)
    task = task.replace(options=options, has_static_fields=True)
    return task.with_notes(
        f"all examples share {names}, whose dim 0 the loss uses like a later dim of the batch; "
        "sample_dims= with a dim for each array overrides this"
    )


def _find_static_fields(task: Task) -> list[str]:
    """Returns the arrays whose dim 0 the loss matches with a later dim of another batch size."""
    dims = resolve_sample_dims(task.caller, task.batch)
    named = leaves_with_paths(task.batch)
    sizes = {leaf.shape[0] for (_, leaf), dim in zip(named, dims, strict=True) if dim == 0}
    if len(sizes) == 1:
        return []
    graph = build_graph(task.jaxpr)
    start = len(jax.tree.leaves((task.params, task.model_state)))
    roots_by_path = {}
    for (path, _), array in zip(named, graph.scope.arguments[start:], strict=False):
        if array.dims:
            roots_by_path[path] = list(map(graph.find_root, array.dims))
    later_roots = set()
    for leading, *later in roots_by_path.values():
        later_roots |= set(later) - {leading}  # An adjacency matrix has its nodes twice.
    return [path for path, roots in roots_by_path.items() if roots[0] in later_roots]


def _depends_on_parts(task: Task) -> bool:
    """Checks whether the result may depend on how the batch is divided."""
    options = task.options
    user = task.tracer.user
    if task.has_workers or options.fsdp_codec is not None:
        return True
    if jax.process_count() > 1 and options.host_batch != "global":
        return True
    # With Explicit axes, the loss has been traced with the batch's shardings in its types.
    if user is not None and user.mesh.explicit_axes:
        return True
    # The micro-batches that the user asks for may be averaged, also those of a pipeline.
    sizes = options.mesh.shape if isinstance(options.mesh, Mesh) else options.mesh or {}
    has_pipeline = sizes.get("stage", 1) != 1 or options.micro_batches is not None
    return has_pipeline or not task.may_accumulate
