"""Finds the batch of a call before processes join it or workers divide it.

Elsewhere a wrong batch dim only costs time. Here it would change the result, so a tie is an error.
"""

import contextlib
import dataclasses
from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple

import jax
from jax.sharding import Mesh

from jdml._checks import abridged
from jdml.aggregate.description import providing_wire
from jdml.communicate import Wire
from jdml.custom_step.analysis.roles import StepAnalysis
from jdml.custom_step.arguments import FlatStep
from jdml.custom_step.checks import find_worker_results
from jdml.custom_step.mixed_batches import propose_batch_sizes
from jdml.custom_step.options import CALLER
from jdml.plan.step_plan import Decision
from jdml.runtime.warn import warn_once_per_job
from jdml.sharding.host_arrays import is_abstract, is_global
from jdml.sharding.host_batches import global_shapes
from jdml.sharding.jit_arguments import is_unbatched
from jdml.sharding.samples import split_batch_shapes

Types = list[jax.ShapeDtypeStruct]

SHAPE_ERRORS = (TypeError, ValueError, AssertionError)
"""The errors that a step may raise when it is traced with the wrong batch size."""


class IndivisibleBatchError(ValueError):
    """The workers cannot get equal shards of the batch."""


class Carry(NamedTuple):
    """A leaf of the workers' state with one row for each example of the leaf ``batch_leaf``."""

    leaf: int
    num_rows: int
    batch_leaf: int


@dataclasses.dataclass(frozen=True)
class PassedBatch:
    """The batch among the arguments of a call.

    Attributes:
      dims: Leaf index → batch dim.
      tied, unnamed_towers: The leaves that ``StepAnalysis`` finds under these names.
    """

    step: FlatStep
    dims: dict[int, int]
    tied: Sequence[int] = ()
    carries: Sequence[Carry] = ()
    unnamed_towers: Sequence[int] = ()

    def join_across_processes(self, types: Types, leaves: Sequence[Any]) -> Types:
        """Returns the types of the leaves after the batches of all processes have been joined."""
        # A shape is already global, such as that of a carry which `init` is about to create.
        concrete = [index for index in self.dims if not is_abstract(leaves[index])]
        if self.dims and not concrete:
            return types
        batch = {self._get_path(index): leaves[index] for index in concrete}
        sample_dims = {self._get_path(index): self.dims[index] for index in concrete}
        shapes = global_shapes(batch, self.step.options.host_batch, sample_dims, caller=CALLER)
        joined = list(types)
        for index in concrete:
            joined[index] = shapes[self._get_path(index)]
        if any(joined[index].shape != types[index].shape for index in concrete):
            self._check_unambiguous(joined, "that the processes join")
        return joined

    def divide_among_workers(self, types: Types, state: Collection[int], count: int) -> Types:
        """Returns the types of the leaves for one of ``count`` workers."""
        self._check_found(types, state)
        self._check_unambiguous(types, "that the workers divide")
        shards = list(types)
        for index, dim in self.dims.items():
            if (size := types[index].shape[dim]) % count:
                raise IndivisibleBatchError(
                    f"{CALLER}: {self._get_path(index)} has {size} examples, which {count} workers "
                    f"cannot share; pass a multiple of {count}, or give it None in sample_dims= if "
                    "every worker needs all of it."
                )
            shards[index] = split_batch_shapes(types[index], dim, count)
        self._check_carries(shards)
        return shards

    def _check_found(self, types: Types, state: Collection[int]) -> None:
        if self.dims:
            return
        unnamed = sorted(set(range(len(types))) - {*state, *self.step.given_dims})
        if paths := [self._get_path(index) for index in unnamed if not is_unbatched(types[index])]:
            raise ValueError(
                f"{CALLER}: the step does not show which of {abridged(paths, 4)} is the batch that "
                "the workers divide. Name it, as in sample_dims={'batch': 0, 'table': None}."
            )

    def _check_unambiguous(self, types: Types, purpose: str) -> None:
        """Raises ``ValueError`` if an array could be a part of the batch or a side input."""
        path_by_size = {}
        for index, dim in self.dims.items():
            if index not in self.step.given_dims:
                path_by_size[types[index].shape[dim]] = self._get_path(index)
        if self.tied:
            reason = f"the step pairs all rows of {' and '.join(map(self._get_path, self.tied))}"
        elif len(path_by_size) > 1:
            sizes = [f"{path} has {size}" for size, path in path_by_size.items()]
            reason = f"its sizes differ ({abridged(sizes, 3)})"
        else:
            self._warn_of_unnamed_towers(purpose)
            return
        raise ValueError(
            f"{CALLER}: the batch {purpose} is ambiguous, because {reason}. Specify which arrays "
            "hold examples, as in sample_dims={'batch': 0, 'table': None}."
        )

    def _warn_of_unnamed_towers(self, purpose: str) -> None:
        paths = [self._get_path(index) for index in self.unnamed_towers if index in self.dims]
        if paths:
            warn_once_per_job(
                f"{CALLER}: the batch {purpose} also includes {abridged(paths, 3)}, which "
                "sample_dims= does not name. Give it 0 there if it holds examples, or None if "
                "every example needs all of it, as with class prompts."
            )

    def _check_carries(self, shards: Types) -> None:
        """Refuses to broadcast one example to a larger carry. Other sizes fail in the trace."""
        for carry in self.carries:
            if shards[carry.batch_leaf].shape[self.dims[carry.batch_leaf]] == 1:
                raise ValueError(
                    f"{CALLER}: {self._get_path(carry.leaf)} has {carry.num_rows} rows, but each "
                    f"worker gets one example of {self._get_path(carry.batch_leaf)}. Create it "
                    "with one worker's batch size, and name the batch with sample_dims=."
                )

    def _get_path(self, index: int) -> str:
        return self.step.infos[index].path


def analyze_step(
    step: FlatStep,
    types: Types,
    mesh: Decision[Mesh] | None,
    axes: Mapping[str, int],
    known_dims: dict[int, int | None],
    num_parts: int = 1,
) -> StepAnalysis:
    """Traces a step with these types, and analyzes it."""
    with providing_wire(lambda _: Wire(jax.random.key(0))):
        trace = step.trace(types, mesh.value if mesh else None, axes)
    return StepAnalysis(step, trace, known_dims, num_parts)


def find_passed_batch(
    step: FlatStep,
    types: Types,
    leaves: Sequence[Any],
    mesh: Decision[Mesh] | None,
    axes: Mapping[str, int],
    state: Collection[int] = (),
) -> PassedBatch:
    """Analyzes a step whose batch does not have its final size yet. ``state`` is never divided."""

    def without_state(dims: Mapping[int, int | None]) -> dict[int, int]:
        return {index: dim for index, dim in dims.items() if dim is not None and index not in state}

    try:
        analysis = _analyze_as_passed(step, types, leaves, mesh, axes)
    except SHAPE_ERRORS as error:
        # The step may have its batch size in the code. Any other error recurs in the next trace.
        if not step.given_dims:
            for note in _explain_shapes(step, leaves, state):
                error.add_note(note)
            error.add_note(
                f"{CALLER} traced the step with the arrays as they were passed, to find the batch. "
                "If the step needs another batch size, name the batch with sample_dims=."
            )
            raise
        return PassedBatch(step, without_state(step.given_dims))
    dims = without_state(analysis.batch_dims)
    return PassedBatch(
        step,
        dims,
        analysis.find_tied_leaves(),
        _find_carries(analysis, dims),
        analysis.find_unnamed_towers(),
    )


def _explain_shapes(step: FlatStep, leaves: Sequence[Any], state: Collection[int]) -> list[str]:
    """Returns hints for a shape error in a step that may have got another step's results."""
    if from_workers := find_worker_results(leaves) - set(state):
        path = step.infos[min(from_workers)].path
        return [f"{path} may have a worker dim; x.reshape(-1, *x.shape[2:]) turns it into a batch."]
    if any(map(is_global, leaves)):
        return ["A step's per-example results have the batch size of all processes together."]
    return []


def _analyze_as_passed(
    step: FlatStep,
    types: Types,
    leaves: Sequence[Any],
    mesh: Decision[Mesh] | None,
    axes: Mapping[str, int],
) -> StepAnalysis:
    """Analyzes a step with one process's shapes, also if a part of its batch is global."""
    try:
        return analyze_step(step, types, mesh, axes, step.given_dims)
    except SHAPE_ERRORS:
        if jax.process_count() == 1 or step.options.host_batch == "global":
            raise
        for resized in propose_batch_sizes(step, types, leaves):
            with contextlib.suppress(*SHAPE_ERRORS, IndexError):
                analysis = analyze_step(step, resized.types, mesh, axes, step.given_dims)
                if resized.dims.items() <= analysis.batch_dims.items():
                    return analysis
        raise


def _find_carries(analysis: StepAnalysis, dims: Mapping[int, int]) -> list[Carry]:
    """Returns the leaves outside of ``dims`` whose batch dim is joined with one of those."""
    get_groups = analysis.graph.get_dim_groups().get_groups
    leaf_by_group = {get_groups(analysis.leaves[index])[dim]: index for index, dim in dims.items()}
    carries = []
    for index, dim in analysis.batch_dims.items():
        array = analysis.leaves[index]
        group = get_groups(array)[dim]
        if index not in dims and group in leaf_by_group:
            carries.append(Carry(index, array.shape[dim], leaf_by_group[group]))
    return carries
