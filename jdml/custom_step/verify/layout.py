"""Lists the layouts in which the reference of ``step.verify`` can run, the most independent first.

1. One device, or one for each worker.
2. Another mesh than the step's, chosen as for the Trainer's reference.
3. The step's own shardings, with which the reference needs no copy of the state.
"""

from typing import Any, NamedTuple

import jax
from jax.extend.core import JaxprEqn
from jax.sharding import Mesh, NamedSharding, Sharding, make_single_device_sharding
from jax.sharding import PartitionSpec as P

from jdml.compiler.planning.mesh import mesh_to_layout
from jdml.custom_step.analysis.dim_sources import DimsKey
from jdml.custom_step.equation_paths import walk_paths
from jdml.custom_step.program import ProgramSignature
from jdml.custom_step.specs import get_batch_spec
from jdml.custom_step.verify.taps import Computed, Tap, Taps
from jdml.sharding.batches.samples import sample_spec
from jdml.sharding.mesh import WORKERS
from jdml.step.verify.constraints import is_constraint
from jdml.step.verify.layout import (
    ONE_DEVICE,
    choose_reference_mesh,
    describe_sharded_reference,
    infer_reference_specs,
    move,
)

_SHARED_PARTITIONING = "XLA's handling of the state's shardings, which both sides use"


class ReferencePlacement(NamedTuple):
    """The shardings of the reference's arguments and results.

    Attributes:
      name: Where the reference runs, for the report.
      leaves, results: The shardings of the step's arguments, and of its results by index.
      taps: Those of the losses and the gradients.
      not_compared: What a comparison in this layout cannot show.
    """

    name: str
    leaves: list[Sharding]
    results: dict[int, Sharding]
    taps: dict[Tap, Sharding]
    not_compared: tuple[str, ...] = ()

    def place_leaves(self, leaves: list[Any]) -> list[Any]:
        """Puts the step's arguments, or their types, on the reference's devices."""
        return list(map(move, leaves, self.leaves))

    def place_results(self, results: dict[int, Any]) -> dict[int, Any]:
        """Does so for the step's results."""
        return {index: move(array, self.results[index]) for index, array in results.items()}

    def place_taps(self, taps: Taps) -> Taps:
        """Does so for losses, gradients and offsets. An offset is sharded like its gradient."""
        placed = {}
        for tap, array in taps.items():
            like = tap._replace(kind="gradient") if tap.kind == "offset" else tap
            placed[tap] = move(array, self.taps[like])
        return placed


def make_unsharded_layout(signature: ProgramSignature, taps: Taps) -> ReferencePlacement:
    """Returns the layout in which one device, or one of each worker, has whole arrays."""
    mesh = signature.mesh.value
    workers = signature.workers
    if workers is None:
        whole: Sharding = make_single_device_sharding(mesh.devices.flat[0])
        if mesh.is_multi_process or _refers_to_devices(signature):
            whole = NamedSharding(mesh, P())  # Every device repeats the same work.
        results = dict.fromkeys(signature.result_shardings, whole)
        leaves = [whole] * len(signature.types)
        return ReferencePlacement(ONE_DEVICE, leaves, results, dict.fromkeys(taps, whole))

    def by_worker(dim: int | None) -> Sharding:
        return NamedSharding(mesh, sample_spec(dim, WORKERS))

    num_workers = mesh.shape[WORKERS]
    shared = workers.shared_results
    return ReferencePlacement(
        f"{num_workers} workers of one device each" if num_workers > 1 else ONE_DEVICE,
        list(map(by_worker, workers.mapped_dims)),
        {index: by_worker(None if index in shared else 0) for index in signature.result_shardings},
        dict.fromkeys(taps, by_worker(0)),
    )


def find_layout_on_other_mesh(
    signature: ProgramSignature, computed: Computed, free: float
) -> ReferencePlacement | None:
    """Returns a layout on another mesh that is estimated to fit in ``free`` bytes, if there is one.

    ``computed`` has the types of the step's results, losses and gradients.
    """
    losses = signature.layout.losses
    if not losses or signature.workers or _refers_to_devices(signature):
        return None
    step_mesh = signature.mesh.value
    task = losses[0].task  # It reads the most weights.
    # The estimate covers the state and the gradients, but not the two outcomes.
    num_copies = 2 * _count_bytes(computed) / max(_count_bytes(task.params), 1)
    mesh = choose_reference_mesh(task, step_mesh, free, num_copies)
    if mesh is None or mesh_to_layout(mesh) == mesh_to_layout(step_mesh):
        return None
    return _infer_layout(signature, computed, mesh)


def make_layout_of_step(signature: ProgramSignature, computed: Computed) -> ReferencePlacement:
    """Returns the step's layout, given the sharded types of its results, losses and gradients."""
    name = describe_sharded_reference(signature.mesh.value)
    results, taps = jax.tree.map(lambda array: array.sharding, computed)
    return ReferencePlacement(
        name, list(signature.shardings), results, taps, (_SHARED_PARTITIONING,)
    )


def _infer_layout(
    signature: ProgramSignature, computed: Computed, mesh: Mesh
) -> ReferencePlacement:
    """Shards the batch, the losses' weights, and all arrays that are combined with a weight."""
    analysis = signature.layout.analysis
    spec_by_key: dict[DimsKey, P] = {}
    for loss in reversed(signature.layout.losses):  # The spec from a larger loss wins.
        specs = infer_reference_specs(loss.task, mesh)
        spec_by_key.update(zip(loss.task.site.weights.values(), specs, strict=True))

    def like_weight(array: Any) -> Sharding:
        return NamedSharding(mesh, spec_by_key.get(analysis.get_dims_key(array), P()))

    leaves = list(map(like_weight, analysis.leaves))
    for index, dim in analysis.batch_dims.items():
        leaves[index] = NamedSharding(mesh, get_batch_spec(analysis.leaves[index].shape, dim, mesh))
    result_types, tap_types = computed
    results = {index: like_weight(analysis.graph.results[index]) for index in result_types}
    taps: dict[Tap, Sharding] = {}
    for tap, array in tap_types.items():
        spec = P()
        if tap.kind == "gradient":
            key = analysis.sites[tap.site].weights[tap.position]
            scanned_dims = [None] * (array.ndim - len(key))
            spec = P(*scanned_dims, *spec_by_key.get(key, P()))
        taps[tap] = NamedSharding(mesh, spec)
    return ReferencePlacement(describe_sharded_reference(mesh), leaves, results, taps)


def _count_bytes(types: Any) -> int:
    return sum(array.size * array.dtype.itemsize for array in jax.tree.leaves(types))


def _refers_to_devices(signature: ProgramSignature) -> bool:
    """Checks whether the user's code can run only on the step's mesh."""
    jaxpr = signature.layout.analysis.trace.jaxpr
    if any(map(_is_on_mesh, jaxpr.consts)):
        return True
    return any(_names_devices(path[-1]) for path in walk_paths(jaxpr))


def _is_on_mesh(constant: Any) -> bool:
    return isinstance(getattr(constant, "sharding", None), NamedSharding)


def _names_devices(equation: JaxprEqn) -> bool:
    """Checks for a ``shard_map``, or for a ``jit`` or a ``device_put`` with shardings."""
    if is_constraint(equation):
        return False
    shardings = [equation.params.get(name) for name in ("in_shardings", "out_shardings", "devices")]
    has_shardings = any(isinstance(entry, NamedSharding) for entry in jax.tree.leaves(shardings))
    return has_shardings or equation.params.get("mesh") is not None
