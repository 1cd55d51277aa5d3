"""Runs a step once per worker, for ``jdml.jit(workers="data")``.

As under ``pmap``, each worker runs the whole step on its shard of the batch, and the state and the
results have a worker dim. Only the methods in the Optax chain, such as ADMM, communicate between
workers.
"""

import dataclasses
import functools
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from jdml.compiler.step_plan import Decision
from jdml.custom_step.layout import StepPlacement
from jdml.custom_step.options import CALLER
from jdml.custom_step.workers.draws import find_per_example_draws
from jdml.custom_step.workers.variation import trace_variation
from jdml.sharding.batches.samples import sample_spec
from jdml.sharding.constrain import remove_spec_axes
from jdml.sharding.mesh import WORKERS
from jdml.sharding.trees.divisibility import count_shards, entry_to_axes
from jdml.step.build.workers.region import WorkerRegion
from jdml.tracing.dataflow import NO_LABELS
from jdml.tracing.origins import find_dependent_results


def get_mesh_of_one_worker(mesh: Mesh) -> Mesh:
    """Returns the first worker's devices, as a mesh on which ``data`` has size 1."""
    if WORKERS not in mesh.shape:
        raise ValueError(
            f"{CALLER}: workers={WORKERS!r}, but the mesh has the axes {mesh.axis_names}; add it."
        )
    devices = mesh.devices.take([0], axis=mesh.axis_names.index(WORKERS))
    return Mesh(devices, mesh.axis_names, axis_types=mesh.axis_types)


@dataclasses.dataclass(frozen=True, eq=False)
class WorkerMapping:
    """The map of one worker's planned step over all workers.

    Attributes:
      mesh: The mesh of all workers.
      layout: The analysis of one worker's step, and the specs of its leaves within that worker.
      stacked: The indices of the leaves with a worker dim.
      split_dims: Leaf index → the batch dim that is divided among the workers.
    """

    mesh: Decision[Mesh]
    layout: StepPlacement
    stacked: Collection[int]
    split_dims: Mapping[int, int]

    def get_sharding(self, index: int) -> NamedSharding:
        """Returns the sharding of a leaf for all workers."""
        spec = remove_spec_axes(self.layout.specs[index], frozenset({WORKERS}))
        if index in self.stacked:
            spec = P(WORKERS, *self._slice_specs.get(index, spec))
        elif index in self.split_dims:
            dim = self.split_dims[index]
            axes_in_worker = entry_to_axes(spec[dim]) if spec else ()
            spec = sample_spec(dim, (WORKERS, *axes_in_worker))
        return NamedSharding(self.mesh.value, spec)

    @functools.cached_property
    def shared_results(self) -> set[int]:
        """The results without a worker dim: new values of shared arguments, such as a key.

        Raises:
          ValueError: the workers update an NNX object that has no worker dim.
        """
        analysis = self.layout.analysis
        leaf_varies = [dim is not None for dim in self.mapped_dims]
        result_varies = find_dependent_results(analysis.trace.jaxpr, leaf_varies)
        # Per-example random numbers differ too, even if they come from a shared key.
        draws = find_per_example_draws(analysis.trace.jaxpr, analysis)
        drawn = trace_variation(analysis.trace.jaxpr, [NO_LABELS] * len(leaf_varies), draws).results
        shared = set()
        for leaf, result in analysis.successors.items():
            if not (leaf_varies[leaf] or result_varies[result] or drawn[result]):
                shared.add(result)
        # An NNX variable has the same index among the leaves and among the results.
        for index in range(analysis.step.num_variables):
            if index not in self.stacked and index not in shared:
                path = analysis.step.infos[index].path
                raise ValueError(
                    f"{CALLER}: each worker changes {path!r}, so each needs a copy. Return that "
                    "argument from the function that you pass to init."
                )
        return shared

    def run(
        self, step: Callable[[list[Any]], dict[int, Any]], leaves: list[Any], results: Sequence[int]
    ) -> dict[int, Any]:
        """Calls ``step`` on every worker. It maps the leaves to the ``results``, by their index."""
        mesh = self.mesh.value
        shared = self.shared_results
        region = WorkerRegion(mesh, WORKERS)

        def add_worker_dim(result: Any) -> jax.Array:
            return region.prevent_fusion(jnp.asarray(result))[None]

        def on_worker(*leaves: Any) -> dict[int, Any]:
            unstacked = list(leaves)
            for index in sorted(self.stacked):
                own = region.prevent_fusion(leaves[index][0])
                unstacked[index] = self._keep_sharding(own, index)
            outputs = step(unstacked)
            for index in results:
                if index not in shared:
                    outputs[index] = jax.tree.map(add_worker_dim, outputs[index])
            return outputs

        return jax.shard_map(
            on_worker,
            mesh=mesh,
            in_specs=tuple(sample_spec(dim, WORKERS) for dim in self.mapped_dims),
            out_specs={index: P() if index in shared else P(WORKERS) for index in results},
            axis_names=self.manual_axes,
            check_vma=False,  # Otherwise every loop of the model would have to declare what varies.
        )(*leaves)

    @property
    def manual_axes(self) -> set[str]:
        """The axes of the workers' ``shard_map``."""
        mesh = self.mesh.value
        # Callbacks and kernels need all axes to be manual, but constraints need automatic axes.
        has_one_device_per_worker = mesh.size == mesh.shape[WORKERS]
        if has_one_device_per_worker and not self.layout.analysis.graph.constraints:
            return set(mesh.axis_names)
        return {WORKERS}

    def find_weight_spec(self, path: str, shapes: Collection[tuple[int, ...]]) -> P:
        """Returns the spec of the weight with one of these shapes and the most similar path.

        For example, ``mu/dense/kernel`` matches ``params/dense/kernel``. A wrong match may add
        communication, but does not change the results.
        """
        analysis = self.layout.analysis
        similarities = {}
        for index in sorted(analysis.weights):
            if analysis.leaves[index].shape in shapes:
                similarities[index] = _count_common_suffix(analysis.step.infos[index].path, path)
        if not similarities:
            return P()
        best = max(similarities, key=similarities.__getitem__)
        return remove_spec_axes(self.layout.specs[best], frozenset({WORKERS}))

    def _keep_sharding(self, own: jax.Array, index: int) -> jax.Array:
        """Constrains a worker's part of a leaf, which XLA might otherwise reshard in each step."""
        mesh = self.mesh.value
        if mesh.size == mesh.shape[WORKERS] or not own.shape:
            return own
        return jax.lax.with_sharding_constraint(own, P(*self.get_sharding(index).spec[1:]))

    @property
    def mapped_dims(self) -> list[int | None]:
        """The dim of each leaf that the workers divide; None if each gets the whole leaf."""
        dims = {**self.split_dims, **dict.fromkeys(self.stacked, 0)}
        return [dims.get(index) for index in range(len(self.layout.specs))]

    @functools.cached_property
    def _slice_specs(self) -> dict[int, P]:
        """Leaf index → spec, for state that is a worker's slice of a weight.

        In ``parameter_server``, for example, each of K workers has the moments of 1/K of the rows.
        """
        analysis = self.layout.analysis
        mesh = self.mesh.value
        weight_keys = {analysis.get_dims_key(analysis.leaves[index]) for index in analysis.weights}
        specs = {}
        for index in self.stacked:
            leaf = analysis.leaves[index]
            if index in analysis.batch_dims or analysis.get_dims_key(leaf) in weight_keys:
                continue
            shapes = _list_unsliced_shapes(leaf.shape, mesh.shape[WORKERS])
            spec = self.find_weight_spec(analysis.step.infos[index].path, shapes)
            sharded_dims = zip(leaf.shape, spec, strict=False)
            divides = all(size % count_shards(axes, mesh) == 0 for size, axes in sharded_dims)
            if any(spec) and divides:
                specs[index] = spec
        return specs


def _list_unsliced_shapes(shape: tuple[int, ...], num_workers: int) -> list[tuple[int, ...]]:
    """Returns ``shape``, and each shape from which the workers could have sliced it."""
    shapes = [shape]
    for dim, size in enumerate(shape):
        shapes.append((*shape[:dim], size * num_workers, *shape[dim + 1 :]))
    return shapes


def _count_common_suffix(first_path: str, second_path: str) -> int:
    """Returns the number of equal keys at the end of two paths."""
    first = first_path.split("/")
    second = second_path.split("/")
    count = 0
    while first and second and first.pop() == second.pop():
        count += 1
    return count
