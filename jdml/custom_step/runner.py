"""Runs a planned step: places the leaves of each call, and rebuilds the user's results."""

import weakref
from collections.abc import Sequence
from typing import Any

import jax

from jdml.custom_step.arguments import LeafTypes, get_leaf_types
from jdml.custom_step.memory import FittedProgram
from jdml.custom_step.options import CALLER
from jdml.custom_step.processes import ProcessArguments, WorkerScalars
from jdml.custom_step.program import ProgramSignature
from jdml.custom_step.specs import get_mesh_sharding
from jdml.runtime import order
from jdml.sharding.host_arrays import is_global, put_local_shards, spans_all_processes
from jdml.sharding.jit_arguments import copy_aliased_arrays
from jdml.sharding.platforms import platform


class StepRunner:
    """The caller of one program.

    Args:
      signature: The plan of the program's inputs and outputs.
      leaves: The leaves for which it was planned. They are not retained.

    Attributes:
      fitted: The program, once its memory has been planned.
      global_types: The types of the program's leaves.
      spans_processes: Whether the mesh has devices of other processes.
      processes, worker_scalars: Its handling of arguments and of results in that case.
    """

    def __init__(self, signature: ProgramSignature, leaves: Sequence[Any]) -> None:
        self.signature, mesh = signature, signature.mesh.value
        self.fitted: FittedProgram | None = None
        self.spans_processes = spans_all_processes(mesh)
        self._analysis = analysis = signature.layout.analysis
        self._planned_for = list(map(get_mesh_sharding, leaves))
        self._batch_dims = signature.batch_dims
        self._result_structure: Any = jax.tree.structure(analysis.trace.results)
        self._has_run = False
        # Leaf index → (the caller's array, its copy on the mesh), for weights that are only read.
        self._moved: dict[int, tuple[weakref.ref[jax.Array], jax.Array]] = {}
        self._read_only = analysis.weights - analysis.successors.keys()
        # Simulated CPU devices can deadlock if several steps with collectives are queued.
        self._limits_queue = platform(mesh) == "cpu" and mesh.size > 1
        sizes = [analysis.graph.results[j].size for j in signature.result_shardings]
        self._smallest_result = min(range(len(sizes)), key=lambda i: (sizes[i], -i), default=0)
        self._last_result: jax.Array | None = None
        self.processes = ProcessArguments(signature)
        self.worker_scalars = WorkerScalars(signature)
        self.global_types = get_leaf_types(signature.types)

    def find_misplaced(self, leaves: Sequence[Any]) -> list[int]:
        """Returns the indices of the leaves that do not have the program's shardings."""
        pairs = enumerate(zip(leaves, self.signature.shardings, strict=True))
        return [i for i, (x, sharding) in pairs if getattr(x, "sharding", None) != sharding]

    def may_move(self, leaves: Sequence[Any], indices: Sequence[int]) -> bool:
        """Checks that the plan has considered the current layout of any state in these leaves."""
        for i in indices:
            sharding, x = get_mesh_sharding(leaves[i]), leaves[i]
            is_known = sharding in (None, self._planned_for[i]) or i in self._batch_dims
            if not (is_known or x.sharding.is_equivalent_to(self.signature.shardings[i], x.ndim)):
                return False
        return True

    def sync_state(self, leaves: list[Any]) -> list[Any]:
        """Gives all processes the state of the first."""
        # Global arrays that a step has returned already agree.
        state = self.processes.state
        is_known = (is_global(leaves[i]) or self._was_moved(i, leaves[i]) for i in state)
        if self._has_run and all(is_known):
            return leaves
        return self.processes.sync_state(leaves)

    def takes_batch(self, leaves: Sequence[Any]) -> bool:
        """Checks whether the batch among these global leaves has the planned shapes."""
        return all(leaves[i].shape == self.signature.types[i].shape for i in self._batch_dims)

    def has_types_up_to_batch_size(self, types: LeafTypes) -> bool:
        """Checks whether these are the planned types, with any number of examples."""
        resized = list(types)
        for index, dim in self._batch_dims.items():
            shape, dtype = types[index]
            planned = self.signature.types[index].shape
            if len(shape) == len(planned):
                resized[index] = (*shape[:dim], planned[dim], *shape[dim + 1 :]), dtype
        return tuple(resized) == self.global_types

    def place(self, leaves: Sequence[Any], indices: Sequence[int]) -> list[Any]:
        """Returns the leaves, with those at ``indices`` moved, and no donated array twice."""
        signature, leaves = self.signature, list(leaves)
        if signature.donated and len(set(map(id, leaves))) < len(leaves):
            copies = copy_aliased_arrays(*signature.group_leaves(leaves))
            for i, x in zip(signature.donated, copies, strict=True):
                leaves[i] = x
        for i in indices:
            leaves[i] = self._move(i, leaves[i])
        return leaves

    def _move(self, index: int, x: Any) -> jax.Array:
        """Places one leaf. The copy of a read-only weight is reused as long as that exists."""
        if self._was_moved(index, x):
            return self._moved[index][1]
        placed = put_local_shards(x, self.signature.shardings[index])
        if index in self._read_only and isinstance(x, jax.Array) and placed is not x:
            self._moved[index] = weakref.ref(x, lambda _: self._moved.pop(index, None)), placed
        return placed

    def _was_moved(self, index: int, x: Any) -> bool:
        return index in self._moved and self._moved[index][0]() is x

    def run(self, leaves: Sequence[Any], replicates_scalars: bool) -> tuple[Any, Any]:
        """Calls the program on placed leaves, and returns ``(NNX variables, outputs)``."""
        assert self.fitted is not None
        program, signature = self.fitted.program, self.signature
        if not self._has_run:
            program.check_traffic()
            self._has_run = True
        if self.spans_processes:
            order.count_step(f"a call of {CALLER}")
        if self._last_result is not None and not self._last_result.is_deleted():
            self._last_result.block_until_ready()
        computed = program.jitted(*signature.group_leaves(leaves))
        if self._limits_queue and computed:
            self._last_result = computed[self._smallest_result]
        results = dict(zip(signature.result_shardings, computed, strict=True))
        if replicates_scalars:
            if self._limits_queue:
                jax.block_until_ready(computed)
            scalars = self.worker_scalars.replicate(results)
            results |= jax.block_until_ready(scalars) if self._limits_queue else scalars
        results.update((j, leaves[i]) for j, i in self._analysis.reused.items())
        return self._result_structure.unflatten([results[j] for j in range(len(results))])
