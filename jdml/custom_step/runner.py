"""Runs one compiled program of a step: moves the arguments to its shardings, and rebuilds results.

``calling`` gets a runner from ``runner_cache``, and then uses ``place``, ``run`` and ``finish``.
The caller's arrays are on the user's mesh. The program runs on the planner's mesh.
"""

import functools
import weakref
from collections.abc import Collection, Sequence
from typing import Any, NamedTuple

import jax
from jax.sharding import NamedSharding

from jdml._internals.host_arrays import is_host_value, put_host_values
from jdml._internals.meshes import relabel_array
from jdml.custom_step.arguments import LeafTypes, get_leaf_types
from jdml.custom_step.nans import run_checked
from jdml.custom_step.processes import ProcessArguments, WorkerScalars
from jdml.custom_step.reading.copy import WeightCopy
from jdml.custom_step.reading.roles import find_model_leaves
from jdml.custom_step.signature import ProgramSignature
from jdml.custom_step.specs import get_mesh_sharding
from jdml.runtime import order
from jdml.runtime.kept_copies import get_copies, release_copies
from jdml.sharding.multihost.arrays import is_deleted, is_global, spans_all_processes
from jdml.sharding.platforms import platform
from jdml.step.build.program import StepProgram
from jdml.step.call.donation import copy_aliased_arrays
from jdml.step.call.planner import StepPlanner
from jdml.step.capture.arguments import CallArguments
from jdml.step.layout.offload import HOST, move_array
from jdml.train.saving.worker_states import follow_worker_state

_MAX_SHARED_BYTES = 2**16


class _MovedWeight(NamedTuple):
    """A weight that the step only reads, so that its copy on the mesh can serve many calls."""

    original: weakref.ref[jax.Array]
    on_mesh: jax.Array


class StepRunner:
    """Calls one program.

    Args:
      signature: The types and shardings of the program's inputs and outputs.
      leaves: The leaves for which it was planned. They are not retained.
      planner: Compiles and calls that program.

    Attributes:
      executable: If set, it is called in place of the planner's program.
      global_types: The shapes and dtypes of the leaves, with the batch of all processes.
      spans_processes: Whether the mesh has devices of other processes.
      processes: Joins the batches of those processes, and synchronizes their state.
      worker_scalars: With ``workers=``, each worker has its own loss and other scalars. This
        makes them readable in every process.
    """

    def __init__(
        self, signature: ProgramSignature, leaves: Sequence[Any], planner: StepPlanner[Any]
    ) -> None:
        mesh = signature.mesh.value
        analysis = signature.layout.analysis
        self.signature = signature
        self.planner = planner
        self.executable: jax.stages.Compiled | None = None
        self.global_types = get_leaf_types(signature.types)
        self.spans_processes = spans_all_processes(mesh)
        self.processes = ProcessArguments(signature)
        self.worker_scalars = WorkerScalars(signature)

        self._analysis = analysis
        self._shardings = signature.user_mesh.to_user(signature.shardings)
        self._takes_host_values = list(map(_is_in_local_devices, self._shardings))
        self._changes_mesh = signature.user_mesh.mesh != mesh
        self._shardings_before_planning = list(map(get_mesh_sharding, leaves))
        self._batch_dims = signature.batch_dims
        # Code for Explicit axes is traced with the shardings in the types of its data.
        self._data_specs = {}
        if analysis.step.tracer.needs_explicit_axes:
            state = (analysis.weights | analysis.successors.keys()) - self._batch_dims.keys()
            for index in set(range(len(leaves))).difference(state, analysis.step.pinned_leaves):
                self._data_specs[index] = jax.typeof(leaves[index]).sharding.spec
        self._result_structure: Any = jax.tree.structure(analysis.trace.results)
        self._result_positions = _locate_results(signature)
        # `successors` maps each leaf of the state to the result with its new value.
        self._read_only = analysis.weights - analysis.successors.keys()
        self._trains = analysis.is_training
        self._caches: Collection[int] = ()
        self._shared_state: Collection[int] = ()
        if not self._trains:
            # A Ref changes while its array stays the same object.
            self._read_only = find_model_leaves(analysis).difference(analysis.step.pure.ref_leaves)
            self._caches = signature.copy.caches if signature.copy else ()
            self._shared_state = _find_shared_state(signature)
        self._moved: dict[int, _MovedWeight] = {}  # by leaf index

        # Simulated CPU devices can deadlock if several steps with collectives are queued. Each call
        # then waits for a result of the previous one; keeping the smallest costs the least memory.
        self._limits_queue = platform(mesh) == "cpu" and mesh.size > 1
        self._smallest_result = _find_smallest_result(signature)
        self._last_result: jax.Array | None = None

    def find_misplaced(self, leaves: Sequence[Any]) -> list[int]:
        """Returns the indices of the leaves that do not have the program's shardings."""
        misplaced = []
        for index, (leaf, planned) in enumerate(zip(leaves, self._shardings, strict=True)):
            if getattr(leaf, "sharding", None) != planned:
                misplaced.append(index)
        return misplaced

    def has_traced_specs(self, leaves: Sequence[Any]) -> bool:
        """Checks that the data has the Explicit shardings for which the step was traced."""
        specs = self._data_specs.items()
        return all(jax.typeof(leaves[index]).sharding.spec == spec for index, spec in specs)

    def may_move(self, leaves: Sequence[Any], indices: Sequence[int]) -> bool:
        """Checks that moving these leaves would not undo a sharding chosen since planning."""
        for index in indices:
            if index in self._batch_dims or index in self._analysis.step.pinned_leaves:
                continue
            if index in self._caches:
                continue
            leaf = leaves[index]
            sharding = get_mesh_sharding(leaf)
            if sharding is None or sharding == self._shardings_before_planning[index]:
                continue
            # The weights decide on the mesh, and not a cache that a sampler has left on its own.
            is_elsewhere = sharding.mesh.shape_tuple != self._shardings[index].mesh.shape_tuple
            if is_elsewhere and self._analysis.weights and index not in self._analysis.weights:
                continue
            # The user has resharded this state. It needs a new plan unless the two shardings are
            # equivalent, as P("fsdp") and P("fsdp", None) are.
            if not leaf.sharding.is_equivalent_to(self._shardings[index], leaf.ndim):
                return False
        return True

    def sync_state(self, leaves: list[Any]) -> list[Any]:
        """Gives all processes the state of the first."""
        if self.planner.has_run and self._is_state_in_sync(leaves):
            return leaves
        return self.processes.sync_state(leaves)

    def _is_state_in_sync(self, leaves: Sequence[Any]) -> bool:
        # Global arrays that a step has returned agree, as do weights that an earlier call moved.
        for index in set(self.find_misplaced(leaves)).intersection(self.processes.state):
            if not is_global(leaves[index]) and not self._was_moved(index, leaves[index]):
                return False
        return True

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
        signature = self.signature
        placed = list(leaves)
        # A buffer cannot be donated if the call passes it a second time.
        if signature.donated and len(set(map(id, placed))) < len(placed):
            copies = copy_aliased_arrays(*signature.group_leaves(placed))
            for index, copy in zip(signature.donated, copies, strict=True):
                placed[index] = copy
        on_host = {}
        for index in indices:
            if self._takes_host_values[index] and is_host_value(placed[index]):
                on_host[index] = placed[index]
            else:
                placed[index] = self._move(index, placed[index])
        if on_host:
            arrays = put_host_values([*on_host.values()], [self._shardings[i] for i in on_host])
            for index, array in zip(on_host, arrays, strict=True):
                placed[index] = array
        return placed

    def _move(self, index: int, leaf: Any) -> jax.Array:
        """Places one leaf. The copy of a read-only weight is reused while the original exists."""
        if self._was_moved(index, leaf):
            return self._moved[index].on_mesh
        is_passing = index in self._batch_dims or index in self._shared_state
        if is_passing and _needs_only_new_spec(leaf, self._shardings[index]):
            return relabel_array(leaf, self._shardings[index])
        on_mesh = move_array(leaf, self._shardings[index])
        # A NumPy array may change in place, so only the copy of a JAX array stays valid.
        if index in self._read_only and isinstance(leaf, jax.Array) and on_mesh is not leaf:
            original = weakref.ref(leaf, lambda _: self._moved.pop(index, None))
            self._moved[index] = _MovedWeight(original, on_mesh)
        return on_mesh

    def _was_moved(self, index: int, leaf: Any) -> bool:
        return index in self._moved and self._moved[index].original() is leaf

    def run(
        self, program: StepProgram[Any], leaves: Sequence[Any], replicates_scalars: bool
    ) -> list[Any]:
        """Calls a program on placed leaves, and returns the leaves of the step's results."""
        signature = self.signature
        if self.spans_processes:  # The count reveals processes whose calls are out of order.
            order.count_step(f"a call of {self._analysis.step.options.caller}")
        if self._last_result is not None and not self._last_result.is_deleted():
            self._last_result.block_until_ready()
        inputs = signature.user_mesh.to_planner(leaves) if self._changes_mesh else leaves
        if self._trains:
            release_copies()
        elif signature.copy:
            inputs = [*inputs, *self._get_copy(signature.copy, leaves, inputs)]
        if jax.debug_nans.value or jax.debug_infs.value:
            computed = run_checked(program, inputs)
        else:
            computed = (self.executable or program.jitted)(*signature.group_leaves(inputs))
        if self._limits_queue and computed:
            self._last_result = computed[self._smallest_result]
        if replicates_scalars:
            computed = self._replicate_scalars(computed)
        if self._changes_mesh:
            computed = signature.user_mesh.to_user(computed)
        return self.collect_results(computed, leaves)

    def _get_copy(
        self, copy: WeightCopy, leaves: Sequence[Any], inputs: Sequence[Any]
    ) -> list[jax.Array]:
        """Returns the copy of the weights, which an earlier call may have made."""
        make = functools.partial(copy.make, inputs)
        if not (copy.is_kept and copy.sources):
            return make()
        sources = [leaves[index] for index in copy.sources]
        # The program does not read the originals, so JAX would not notice that one was donated.
        if any(map(is_deleted, sources)):
            release_copies()
        return get_copies(copy.recipe, sources, make)

    def leave_in_place(
        self, results: list[Any], leaves: Sequence[Any], misplaced: Sequence[int]
    ) -> list[Any]:
        """Undoes the moves of :meth:`place` in the results of a step without gradients.

        An NNX model then keeps its arrays, and its random streams stay on its mesh.
        """
        if self._trains or not misplaced:
            return results
        results = list(results)
        moved = set(misplaced)
        for result, index in self._analysis.reused.items():
            if index in moved:
                results[result] = leaves[index]
        for index in moved.intersection(self._shared_state):
            if get_mesh_sharding(leaves[index]) and leaves[index].sharding.is_fully_replicated:
                result = self._analysis.successors[index]
                results[result] = _return_to(results[result], leaves[index].sharding)
        return results

    def collect_results(self, computed: Sequence[Any], leaves: Sequence[Any]) -> list[Any]:
        """Adds the unchanged leaves, which a program does not return, to its results."""
        available = [*computed, *leaves]
        return [available[position] for position in self._result_positions]

    def finish(self, call: CallArguments, results: Sequence[Any]) -> Any:
        """Updates the NNX objects with the results of :meth:`run`; returns the step's result."""
        variables, outputs = self._result_structure.unflatten(results)
        pure = self._analysis.step.pure
        return pure.assemble_result(call, variables, outputs)

    def follow_state(self, leaves: Sequence[Any], results: Sequence[Any]) -> None:
        """Registers the state's new arrays that hold one copy per worker along their dim 0.

        Checkpoints and other steps recognize such arrays by their identity.
        """
        if not self.signature.workers:
            return
        successors = self._analysis.successors
        updated = successors.keys() & self.signature.workers.stacked
        old_arrays = (leaves[index] for index in updated)
        new_arrays = (results[successors[index]] for index in updated)
        follow_worker_state(old_arrays, new_arrays)

    def _replicate_scalars(self, computed: Sequence[jax.Array]) -> list[jax.Array]:
        results = dict(zip(self.signature.result_shardings, computed, strict=True))
        # This program has collectives too, so it must overlap with neither this step nor the next.
        if self._limits_queue:
            jax.block_until_ready(computed)
        scalars = self.worker_scalars.replicate(results)
        if self._limits_queue:
            jax.block_until_ready(scalars)
        return list((results | scalars).values())


def _locate_results(signature: ProgramSignature) -> list[int]:
    """Returns the position of each result of the step among the program's results and leaves."""
    positions = {index: position for position, index in enumerate(signature.result_shardings)}
    # The program leaves out the results that are unchanged arguments.
    for result_index, leaf_index in signature.layout.analysis.reused.items():
        positions[result_index] = len(signature.result_shardings) + leaf_index
    return [positions[index] for index in range(len(positions))]


def _is_in_local_devices(sharding: NamedSharding) -> bool:
    return sharding.is_fully_addressable and sharding.memory_kind != HOST


def _needs_only_new_spec(leaf: Any, planned: NamedSharding) -> bool:
    """Checks for a sharding that differs only in its spelling, as by an axis of size 1."""
    sharding = getattr(leaf, "sharding", None)
    if not isinstance(sharding, NamedSharding):
        return False
    return leaf.committed and sharding.is_equivalent_to(planned, leaf.ndim)


def _return_to(array: jax.Array, sharding: NamedSharding) -> jax.Array:
    if _needs_only_new_spec(array, sharding):
        return relabel_array(array, sharding)
    return move_array(array, sharding)


def _find_shared_state(signature: ProgramSignature) -> set[int]:
    """Returns the small state that a sampler may share with training, such as random streams."""
    analysis = signature.layout.analysis
    shared = set()
    for index in analysis.changed_leaves - signature.batch_dims.keys():
        is_small = analysis.leaves[index].num_bytes <= _MAX_SHARED_BYTES
        if is_small and signature.shardings[index].is_fully_replicated:
            shared.add(index)
    return shared


def _find_smallest_result(signature: ProgramSignature) -> int:
    """Returns the position of the program's smallest result; among equals, that of the last."""
    results = signature.layout.analysis.graph.results
    sizes = [results[index].size for index in signature.result_shardings]
    return min(reversed(range(len(sizes))), key=lambda position: sizes[position], default=0)
