"""The part of a ``jdml.jit`` call that only a job with several processes needs.

Before the call, the processes' batches are joined and their state is made equal. After it, scalars
may be replicated.
"""

import collections
from collections.abc import Sequence
from typing import Any

import jax
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

from jdml.custom_step.analysis.roles import StepAnalysis
from jdml.custom_step.signature import ProgramSignature
from jdml.sharding.mesh import SEQ, WORKERS
from jdml.sharding.multihost.arrays import axes_across_processes, is_global
from jdml.sharding.multihost.batches import BatchPlacer
from jdml.sharding.multihost.examples import warn_of_plain_evaluation
from jdml.sharding.multihost.weights import sync_across_hosts
from jdml.tracing.call import replace_at_indices
from jdml.tracing.primitives import OpKind, get_named_axes, get_primitive_name


class ProcessArguments:
    """Converts one process's leaves to those of the global program.

    Each process may pass its own data, but must have the same state.

    Attributes:
      state: The indices of the leaves that are not data.
    """

    def __init__(self, signature: ProgramSignature) -> None:
        analysis = signature.layout.analysis
        self._caller = analysis.step.options.caller
        self._mesh = signature.mesh.value
        self._infos = analysis.step.infos
        self._batch_dims = signature.batch_dims
        state_arguments = _find_state_arguments(signature)
        self.state: list[int] = []
        self._data: list[int] = []
        for index, info in enumerate(self._infos):
            if info.argument in state_arguments and index not in self._batch_dims:
                self.state.append(index)
            else:
                self._data.append(index)
        data_batch_dims = [self._batch_dims.get(index) for index in self._data]
        self._placer = BatchPlacer(
            self._caller,
            self._mesh,
            analysis.step.get_batch_axes(self._mesh),
            analysis.step.options.host_batch,
            lambda _: data_batch_dims,
            joins_unequal_sizes=True,
            num_losses=self._mesh.shape[WORKERS] if signature.workers else 1,
        )
        self._placer.joiner.position_dims = {
            signature.types[index].shape: signature.shardings[index].spec.index(SEQ)
            for index in self._batch_dims
            if SEQ in signature.shardings[index].spec
        }
        unclear = set(self.state) - _find_model_state(signature.layout.analysis)
        self._may_be_data = {self._infos[index].path for index in unclear}
        self._state_results = {analysis.successors.get(index) for index in self.state}
        returned_weights = analysis.weights & analysis.successors.keys()
        self._weight_specs = frozenset(signature.layout.specs[i] for i in returned_weights)

    @property
    def has_local_batches(self) -> bool:
        """Whether the processes have been seen to pass different examples."""
        return self._placer.is_local

    def has_host_data(self, leaves: Sequence[Any]) -> bool:
        """Checks for data that is not global, which makes the processes wait for each other."""
        return not all(is_global(leaves[i]) for i in self._data)

    def join_batches(self, leaves: Sequence[Any]) -> list[Any]:
        """Returns the leaves with global arrays as their data."""
        joined = self._placer(self._select(leaves, self._data))
        # The warning concerns local examples, which a fully global batch does not have.
        if self.has_local_batches and not all(is_global(leaves[i]) for i in self._batch_dims):
            warn_of_plain_evaluation(self._caller, self._mesh, self._weight_specs)
        return replace_at_indices(leaves, self._data, joined.values())

    def record_results(self, results: Sequence[Any]) -> None:
        """Lets other steps pair the per-example results of the latest call with their batches."""
        others = [x for index, x in enumerate(results) if index not in self._state_results]
        self._placer.joiner.record_results(others)

    def sync_state(self, leaves: Sequence[Any]) -> list[Any]:
        """Returns the leaves with the state of the first process."""
        state = self._select(leaves, self.state)
        state = sync_across_hosts(self._caller, state, self._mesh, self._may_be_data)
        return replace_at_indices(leaves, self.state, state.values())

    def _select(self, leaves: Sequence[Any], indices: list[int]) -> dict[str, Any]:
        # JAX would sort the keys of a plain dict.
        return collections.OrderedDict((self._infos[i].path, leaves[i]) for i in indices)


def _find_state_arguments(signature: ProgramSignature) -> set[int]:
    """Returns the arguments that hold a weight, or a large array that the step updates."""
    analysis = signature.layout.analysis
    large_updated = {index for index in analysis.successors if not analysis.is_small(index)}
    state_leaves = (analysis.weights | large_updated) - signature.batch_dims.keys()
    return {analysis.step.infos[index].argument for index in state_leaves}


def _find_model_state(analysis: StepAnalysis) -> set[int]:
    """Returns the leaves that are certainly not data: parameters, and updated state like moments.

    A successor alone proves nothing, since ``2 * x`` also looks like a new value of ``x``.
    """
    infos = analysis.step.infos
    params = analysis.params | {index for index, info in enumerate(infos) if info.is_nnx_param}
    if analysis.plain_gradient_lines:
        params |= analysis.weights & analysis.successors.keys()
    arguments = {infos[index].argument for index in params}
    dims_keys = {analysis.get_dims_key(analysis.leaves[index]) for index in params}
    state = set(params)
    for index in analysis.successors:
        has_param_dims = analysis.get_dims_key(analysis.leaves[index]) in dims_keys
        if has_param_dims or infos[index].argument in arguments:
            state.add(index)
    return state


class WorkerScalars:
    """Replicates the results with one number per worker, so that one process alone can log them.

    This is a program of its own, because algorithms such as local SGD must not communicate in every
    step.

    Attributes:
      indices: The indices of these results; none unless the workers are in several processes.
      is_step_synchronous: Whether the workers wait for each other in every step.
    """

    def __init__(self, signature: ProgramSignature) -> None:
        mesh = signature.mesh.value
        graph = signature.layout.analysis.graph
        self.indices: list[int] = []
        self.is_step_synchronous = False
        self._replicate = jax.jit(lambda scalars: scalars, out_shardings=NamedSharding(mesh, P()))
        if not signature.workers or WORKERS not in axes_across_processes(mesh):
            return
        shared = signature.workers.shared_results
        for index, sharding in signature.result_shardings.items():
            is_state = sharding is not None  # It must keep its planned sharding.
            if not is_state and index not in shared and graph.results[index].shape == ():
                self.indices.append(index)
        for node in graph.nodes:
            if node.kind is OpKind.COLLECTIVE and WORKERS in get_named_axes(node.equations[-1]):
                # A collective inside a branch or a while loop need not run in every step.
                enclosing = set(map(get_primitive_name, node.equations))
                if enclosing.isdisjoint({"cond", "while"}):
                    self.is_step_synchronous = True

    def replicate(self, results: dict[int, jax.Array]) -> dict[int, jax.Array]:
        """Returns the scalars among a step's results, by index. Every process must call this."""
        return self._replicate({index: results[index] for index in self.indices})
