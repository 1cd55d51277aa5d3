"""Runs a planned step: places the leaves of each call, and rebuilds the user's results."""

import collections
import weakref
from collections.abc import Sequence
from typing import Any

import jax

from jdml.custom_step.memory import FittedProgram
from jdml.custom_step.options import CALLER
from jdml.custom_step.program import ProgramSignature
from jdml.custom_step.specs import get_mesh_sharding
from jdml.runtime import order
from jdml.sharding.host_arrays import is_global, put_local_shards, spans_all_processes
from jdml.sharding.host_batches import BatchPlacer
from jdml.sharding.host_weights import sync_across_hosts
from jdml.sharding.jit_arguments import copy_aliased_arrays
from jdml.sharding.platforms import platform
from jdml.train.step.assembly import get_batch_axes


class StepRunner:
    """The caller of one program.

    Args:
      signature: The plan of the program's inputs and outputs.
      leaves: The leaves for which it was planned. They are not retained.

    Attributes:
      fitted: The program, once its memory has been planned.
      spans_processes: Whether calls need :meth:`make_global`.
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
        # Each process may pass its own data, but must have the same state.
        infos = analysis.step.infos
        updated = {i for i in analysis.successors if not analysis.is_small(i)}
        models = {infos[i].argument for i in (analysis.weights | updated) - self._batch_dims.keys()}
        self._data = [
            i for i, x in enumerate(infos) if i in self._batch_dims or x.argument not in models
        ]
        self._state = sorted(set(range(len(infos))) - set(self._data))
        dims = list(map(self._batch_dims.get, self._data))
        host_batch = analysis.step.options.host_batch
        self._placer = BatchPlacer(CALLER, mesh, get_batch_axes(mesh), host_batch, lambda _: dims)

    @property
    def has_local_batches(self) -> bool:
        """Whether the processes have been seen to pass different examples."""
        return self._placer.is_local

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

    def make_global(self, leaves: Sequence[Any]) -> list[Any]:
        """Joins the batches of the processes, and gives all the state of the first."""
        infos, result = self._analysis.step.infos, dict(enumerate(leaves))
        state, data = (
            collections.OrderedDict((infos[i].path, leaves[i]) for i in indices)
            for indices in (self._state, self._data)
        )
        # The batch comes first, as in a process that has a new shape and is therefore planning.
        result.update(zip(self._data, self._placer(data).values(), strict=True))
        # Global arrays that a step has returned already agree.
        is_known = (is_global(leaves[i]) or self._was_moved(i, leaves[i]) for i in self._state)
        if not (self._has_run and all(is_known)):
            state = sync_across_hosts(CALLER, state, self.signature.mesh.value)
        result.update(zip(self._state, state.values(), strict=True))
        return list(result.values())

    def takes_batch(self, leaves: Sequence[Any]) -> bool:
        """Checks whether the batch among these global leaves has the planned shapes."""
        return all(leaves[i].shape == self.signature.types[i].shape for i in self._batch_dims)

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

    def run(self, leaves: Sequence[Any]) -> tuple[Any, Any]:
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
        results.update((j, leaves[i]) for j, i in self._analysis.reused.items())
        return self._result_structure.unflatten([results[j] for j in range(len(results))])
