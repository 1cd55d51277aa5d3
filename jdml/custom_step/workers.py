"""Runs a step once per worker, for ``jdml.jit(workers="data")``.

A *worker* is one position on the ``data`` axis, and may span several devices. As under ``pmap``,
each runs the whole step on its shard of the batch, and the state and the results have a leading
*worker dim*. Only the *methods* in the Optax chain, such as ADMM, communicate between workers.
"""

import contextlib
import dataclasses
import functools
import itertools
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from jdml._typing import PyTree
from jdml.aggregate.description import MethodUpdate, providing_wire
from jdml.communicate import Wire
from jdml.communicate.wire import OneMessage
from jdml.custom_step.analysis import StepAnalysis
from jdml.custom_step.layout import CustomStepLayout
from jdml.custom_step.options import CALLER
from jdml.plan.step_plan import Decision
from jdml.sharding.constrain import manual_axes, remove_spec_axes
from jdml.sharding.divisibility import count_shards, entry_to_axes
from jdml.sharding.paths import leaves_with_paths
from jdml.sharding.platforms import platform
from jdml.sharding.samples import sample_spec
from jdml.tracing.origins import find_dependent_results
from jdml.train.step.assembly import WORKERS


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
      layout: The plan of one worker.
      stacked: The indices of the leaves with a worker dim.
      split_dims: Leaf index → the batch dim that is divided among the workers.
    """

    mesh: Decision[Mesh]
    layout: CustomStepLayout
    stacked: Collection[int]
    split_dims: Mapping[int, int]

    def get_sharding(self, index: int) -> NamedSharding:
        """Returns the sharding of a leaf for all workers."""
        spec = remove_spec_axes(self.layout.specs[index], frozenset({WORKERS}))
        if index in self.stacked:
            spec = P(WORKERS, *self._slice_specs.get(index, spec))
        elif (dim := self.split_dims.get(index)) is not None:
            spec = sample_spec(dim, (WORKERS, *entry_to_axes(spec[dim] if spec else None)))
        return NamedSharding(self.mesh.value, spec)

    def find_shared_results(self) -> set[int]:
        """Returns the results without a worker dim: new values of shared arguments, such as a key.

        Raises:
          ValueError: the workers update an NNX object that has no worker dim.
        """
        analysis = self.layout.analysis
        varies = [i in self.stacked or i in self.split_dims for i in range(len(analysis.leaves))]
        result_varies = find_dependent_results(analysis.trace.jaxpr, varies)
        shared = {j for i, j in analysis.successors.items() if not (varies[i] or result_varies[j])}
        for i in range(analysis.step.num_variables):
            if i not in self.stacked and i not in shared:
                raise ValueError(
                    f"{CALLER}: each worker changes {analysis.step.infos[i].path!r}, so each needs "
                    "a copy. Return that argument from the function that you pass to init."
                )
        return shared

    def run(
        self, step: Callable[[list[Any]], dict[int, Any]], leaves: list[Any], results: Sequence[int]
    ) -> dict[int, Any]:
        """Calls ``step`` on every worker. It maps the leaves to the ``results``, by their index."""
        mesh, shared = self.mesh.value, self.find_shared_results()
        # See `WorkerRegion._prevent_fusion`.
        barrier = jax.lax.optimization_barrier if platform(mesh) == "cpu" else lambda x: x

        def on_worker(*leaves: Any) -> dict[int, Any]:
            own = [barrier(x[0]) if i in self.stacked else x for i, x in enumerate(leaves)]
            outputs = step(own).items()
            return {j: x if j in shared else barrier(jnp.asarray(x))[None] for j, x in outputs}

        dims = {**self.split_dims, **dict.fromkeys(self.stacked, 0)}
        # Callbacks and kernels need every axis to be manual, and sharding constraints the opposite.
        is_all_manual = (
            mesh.size == mesh.shape[WORKERS] and not self.layout.analysis.graph.constraints
        )
        return jax.shard_map(
            on_worker,
            mesh=mesh,
            in_specs=tuple(sample_spec(dims.get(i), WORKERS) for i in range(len(leaves))),
            out_specs={j: P() if j in shared else P(WORKERS) for j in results},
            axis_names=set(mesh.axis_names) if is_all_manual else {WORKERS},
            check_vma=False,  # Otherwise every loop of the model would have to declare what varies.
        )(*leaves)

    def connect_methods(self, leaves: Sequence[Any]) -> contextlib.AbstractContextManager[None]:
        """Returns a context that gives each method the specs of its arrays, and a random key."""
        other_axes = tuple(x for x in self.mesh.value.axis_names if x not in manual_axes())
        analysis, call_numbers = self.layout.analysis, itertools.count()
        counters = [leaves[i] for i in _find_step_counters(analysis, self.split_dims)]
        if any(x.is_in_loop for x in analysis.sites):  # They would not count the iterations.
            counters = []

        def make_wire(call: MethodUpdate) -> Wire:
            updates = leaves_with_paths(call.updates)
            specs = tuple((path, self._find_spec(path, [x.shape])) for path, x in updates)
            # The key must change in every update, and be equal on all workers.
            seeds = _get_method_counters(call.state) or counters or [_hash_updates(call.updates)]
            key = functools.reduce(jax.random.fold_in, seeds, jax.random.key(next(call_numbers)))
            return Wire(key, other_axes, specs, one_message=OneMessage(), unchecked_axes=(WORKERS,))

        return providing_wire(make_wire)

    @functools.cached_property
    def _slice_specs(self) -> dict[int, P]:
        """Leaf index → its weight's spec, for a worker's slice as in ``parameter_server``."""
        analysis, mesh = self.layout.analysis, self.mesh.value
        weight_keys = {analysis.get_dims_key(analysis.leaves[i]) for i in analysis.weights}
        count, specs = mesh.shape[WORKERS], {}
        for i in set(self.stacked) - analysis.batch_dims.keys():
            if analysis.get_dims_key(analysis.leaves[i]) in weight_keys:
                continue
            shape = analysis.leaves[i].shape
            wholes = [(*shape[:d], n * count, *shape[d + 1 :]) for d, n in enumerate(shape)]
            spec = self._find_spec(analysis.step.infos[i].path, [shape, *wholes])
            sizes = zip(shape, spec, strict=False)
            if any(spec) and all(n % count_shards(axes, mesh) == 0 for n, axes in sizes):
                specs[i] = spec
        return specs

    def _find_spec(self, path: str, shapes: Collection[tuple[int, ...]]) -> P:
        """Returns the spec of the weight with one of these shapes and the most similar path.

        A wrong match only costs bytes.
        """
        analysis = self.layout.analysis

        def count_common_suffix(index: int) -> int:
            keys = (reversed(x.split("/")) for x in (analysis.step.infos[index].path, path))
            return sum(itertools.takewhile(bool, map(str.__eq__, *keys)))

        candidates = [i for i in sorted(analysis.weights) if analysis.leaves[i].shape in shapes]
        if not candidates:
            return P()
        spec = self.layout.specs[max(candidates, key=count_common_suffix)]
        return remove_spec_axes(spec, frozenset({WORKERS}))


def _get_method_counters(state: Any) -> list[jax.Array]:
    """Returns the fields in which a method counts its own updates."""
    fields = (getattr(state, name, None) for name in ("steps", "rounds"))
    return [x for x in fields if isinstance(x, jax.Array) and not x.shape]


def _hash_updates(updates: PyTree) -> jax.Array:
    """Returns a uint32 that depends on all workers' updates, for a state without any counter.

    It costs an all-reduce of four bytes, which is removed unless the method uses its key.
    """
    sums = [jnp.abs(x).sum(dtype=jnp.float32) for x in jax.tree.leaves(updates)]
    bits = jax.lax.bitcast_convert_type(jnp.array(sums, jnp.float32), jnp.uint32)
    return jax.lax.psum(bits.sum(dtype=jnp.uint32), WORKERS)


def _find_step_counters(analysis: StepAnalysis, batch: Collection[int]) -> list[int]:
    """Returns the integer scalars that a step changes independently of the workers' data."""
    is_counter = [not x.shape and jnp.issubdtype(x.dtype, jnp.integer) for x in analysis.leaves]
    is_data = [i in batch or i in analysis.weights for i in range(len(is_counter))]
    from_data = find_dependent_results(analysis.trace.jaxpr, is_data)
    pairs = sorted(analysis.successors.items())
    return [i for i, j in pairs if is_counter[i] and not (from_data[j] or j in analysis.forwarded)]
