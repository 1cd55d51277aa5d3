"""Finds the batch of a call before processes join it or workers divide it.

Each process passes its own examples, which are *joined* into one global batch. With ``workers=``,
that batch is *divided* among the workers, which each run the step. Both change the shapes that the
step sees, so a wrong guess would change its result. An ambiguous batch is therefore an error.

``state`` holds the leaves of which each worker has its own copy. ``step.given_dims`` is the user's
``sample_dims``.
"""

import contextlib
import dataclasses
from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple

import jax
from jax.sharding import Mesh

from jdml._checks import abridged
from jdml._internals.errors import unbound_axis
from jdml.aggregate.description import providing_wire
from jdml.communicate import Wire
from jdml.compiler.step_plan import Decision
from jdml.custom_step.analysis.readings import list_readings
from jdml.custom_step.analysis.roles import StepAnalysis
from jdml.custom_step.arguments import FlatUserStep
from jdml.custom_step.checks import find_worker_results
from jdml.custom_step.mixed_batches import propose_batch_sizes
from jdml.custom_step.options import CALLER
from jdml.runtime.deep_calls import with_stack_room
from jdml.sharding.batches.samples import split_batch_shapes
from jdml.sharding.multihost.arrays import is_abstract, is_global
from jdml.sharding.multihost.batches import global_shapes, may_be_local
from jdml.sharding.multihost.weights import find_differing_arrays
from jdml.step.capture.arguments import is_unbatched

Types = list[jax.ShapeDtypeStruct]

SHAPE_ERRORS = (TypeError, ValueError, AssertionError)
"""The errors that a step may raise when it is traced with the wrong batch size."""


class IndivisibleBatchError(ValueError):
    """The workers cannot get equal shards of the batch."""


class PerExampleState(NamedTuple):
    """A state leaf with one row per example of ``batch_leaf``, such as an RNN's hidden state."""

    leaf: int
    num_rows: int
    batch_leaf: int


@dataclasses.dataclass(frozen=True)
class PassedBatch:
    """The batch among the arguments of a call.

    Attributes:
      dims: Leaf index → batch dim.
      ambiguous_leaves: Leaves that may or may not be examples. In ``f(images) @ g(texts).T``, the
        texts could be one caption per image, or class prompts that every image needs.
      per_example_state: The workers' state that has a batch dim, but is not divided.
      implied_leaves: Leaves that are assumed to be examples, such as those texts if ``sample_dims``
        names only the images.
      mapped_leaves: Leaves whose dim 0 is not taken as the batch, because ``lax.map`` runs over it.
      other_dims: Like ``dims``, for a second plausible choice of the batch, if there is one.
    """

    step: FlatUserStep
    dims: dict[int, int]
    ambiguous_leaves: Sequence[int] = ()
    per_example_state: Sequence[PerExampleState] = ()
    implied_leaves: Sequence[int] = ()
    mapped_leaves: Sequence[int] = ()
    other_dims: dict[int, int] | None = None

    def join_across_processes(self, types: Types, leaves: Sequence[Any]) -> Types:
        """Returns the types of the leaves after the batches of all processes have been joined."""
        # Only concrete arrays are joined. An abstract leaf stands for state that `init` has yet to
        # create, and already has its global shape.
        concrete = [index for index in self.dims if not is_abstract(leaves[index])]
        if self.dims and not concrete:
            return types
        batch = {self._get_path(index): leaves[index] for index in concrete}
        sample_dims = {self._get_path(index): self.dims[index] for index in concrete}
        options = self.step.options
        shapes = global_shapes(batch, options.host_batch, sample_dims, caller=options.caller)
        joined = list(types)
        for index in concrete:
            joined[index] = shapes[self._get_path(index)]
        if any(joined[index].shape != types[index].shape for index in concrete):
            self._check_unambiguous(joined, "that the processes join")
            self._check_no_guess("that the processes join", self._find_certain_leaves(leaves))
        return joined

    def divide_among_workers(self, types: Types, state: Collection[int], count: int) -> Types:
        """Returns the types of the leaves for one of ``count`` workers."""
        self._check_found(types, state)
        self._check_unambiguous(types, "that the workers divide")
        if count > 1:
            self._check_no_guess("that the workers divide")
        shards = list(types)
        for index, dim in self.dims.items():
            if (size := types[index].shape[dim]) % count:
                raise IndivisibleBatchError(
                    f"{CALLER}: {self._get_path(index)} has {size} examples, which {count} workers "
                    f"cannot share; pass a multiple of {count}, or give it None in sample_dims= if "
                    "every worker needs all of it."
                )
            shards[index] = split_batch_shapes(types[index], dim, count)
        self._check_no_broadcast_to_state(shards)
        return shards

    def _check_found(self, types: Types, state: Collection[int]) -> None:
        """Raises ``ValueError`` if no batch was found, although some leaf could be one."""
        if self.dims:
            return
        unnamed = sorted(set(range(len(types))) - {*state, *self.step.given_dims})
        if paths := [self._get_path(index) for index in unnamed if not is_unbatched(types[index])]:
            raise ValueError(
                f"{CALLER}: the step does not show which of {abridged(paths, 4)} is the batch that "
                "the workers divide. Name it, as in sample_dims={'batch': 0, 'table': None}."
            )

    def _check_unambiguous(self, types: Types, purpose: str) -> None:
        """Raises ``ValueError`` if an array could be either examples or data that they share."""
        leaf_by_size = {}
        for index, dim in self.dims.items():
            if index not in self.step.given_dims:
                leaf_by_size[types[index].shape[dim]] = index
        if self.ambiguous_leaves:
            unclear = self.ambiguous_leaves
            reason = f"the step pairs all rows of {' and '.join(map(self._get_path, unclear))}"
        elif len(leaf_by_size) > 1:
            unclear = list(leaf_by_size.values())
            sizes = [f"{self._get_path(index)} has {size}" for size, index in leaf_by_size.items()]
            reason = f"its sizes differ ({abridged(sizes, 3)})"
        else:
            return
        raise ValueError(
            f"{self.step.options.caller}: the batch {purpose} is ambiguous, because {reason}. "
            f"{self._advise(unclear)}"
        )

    def _find_certain_leaves(self, leaves: Sequence[Any]) -> set[int]:
        """Returns the batch leaves that need no guess: those that differ between processes."""
        if not (self.other_dims or self.implied_leaves):
            return set()
        indices = list(self.dims)
        differing = find_differing_arrays([leaves[index] for index in indices], "its batch")
        own = {indices[position] for position in differing}
        # Global and abstract leaves are not joined, so their role does not matter either.
        return own | {i for i in indices if is_global(leaves[i]) or is_abstract(leaves[i])}

    def _check_no_guess(self, purpose: str, examples: Collection[int] = ()) -> None:
        """Raises ``ValueError`` if the batch is a guess; the leaves ``examples`` are certain."""
        implied = [index for index in self.implied_leaves if index in self.dims]
        implied = [index for index in implied if index not in examples]
        mapped = [index for index in self.mapped_leaves if index in self.dims]
        if self.other_dims and self.other_dims.keys() >= set(examples):
            leaf, dim = next(iter(self.other_dims.items()))
            problem = (
                f"could also be dim {dim} of {self._get_path(leaf)}, which gives another result. "
                "Name each array's dim in sample_dims=, or None if all examples share it."
            )
        elif implied:
            paths = abridged(list(map(self._get_path, implied)), 3)
            problem = f"may or may not include {paths}. {self._advise(implied)}"
        elif mapped:
            problem = (
                f"could be dim {self.dims[mapped[0]]} of {self._get_path(mapped[0])}, or dim 0, "
                "over which lax.map runs. Name the dim of the examples in sample_dims=."
            )
        else:
            return
        raise ValueError(f"{self.step.options.caller}: the batch {purpose} {problem}")

    def _advise(self, leaves: Sequence[int]) -> str:
        """Returns a sentence with the ``sample_dims`` for the arguments of these leaves."""
        dims = {}
        for index in leaves:
            argument = self._get_path(index).partition("/")[0]
            dims[argument] = self.dims.get(index, 0)
        return (
            f"If these are examples, pass sample_dims={dims}. Use None for an array that all "
            "examples share, and a nested dict for the parts of an argument."
        )

    def _check_no_broadcast_to_state(self, shards: Types) -> None:
        """Raises ``ValueError`` if a worker's single example would broadcast against its state."""
        # hidden[8, d] + x[2, d] fails in the trace, but hidden[8, d] + x[1, d] would silently run.
        for state in self.per_example_state:
            batch_dim = self.dims[state.batch_leaf]
            examples_per_worker = shards[state.batch_leaf].shape[batch_dim]
            if examples_per_worker == 1:
                raise ValueError(
                    f"{CALLER}: {self._get_path(state.leaf)} has {state.num_rows} rows, but each "
                    f"worker gets one example of {self._get_path(state.batch_leaf)}. Create it "
                    "with one worker's batch size, and name the batch with sample_dims=."
                )

    def _get_path(self, index: int) -> str:
        return self.step.infos[index].path


@with_stack_room
def analyze_step(
    step: FlatUserStep,
    types: Types,
    mesh: Decision[Mesh] | None,
    axes: Mapping[str, int],
    known_dims: dict[int, int | None],
    num_parts: int = 1,
) -> StepAnalysis:
    """Traces a step with these types, and analyzes it."""
    # The optimizer's communication needs a `Wire` with a random key. Any will do for an analysis.
    stand_in = providing_wire(lambda _: Wire(jax.random.key(0)))
    with stand_in if step.options.workers else contextlib.nullcontext():
        trace = step.trace(types, mesh.value if mesh else None, axes)
    known_dims = dict.fromkeys(step.list_declared_state(trace)) | known_dims
    return StepAnalysis(step, trace, known_dims, num_parts)


def find_passed_batch(
    step: FlatUserStep,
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
        if unbound_axis(error) is not None and not step.given_dims:
            raise  # The notes on shapes would mislead.
        # The step may hard-code its final batch size, as in x.reshape(32, -1). Then `sample_dims`
        # alone must identify the batch. An unrelated error is raised again by the next trace.
        known_dims = step.guess_batch_dims(types, error)
        if not known_dims:
            for note in _explain_shapes(step, leaves, state):
                error.add_note(note)
            error.add_note(
                f"{CALLER} traced the step with the arrays as they were passed, to find the batch. "
                "If the step needs another batch size, name the batch with sample_dims=."
            )
            raise
        return PassedBatch(step, without_state(known_dims))
    dims = without_state(analysis.batch_dims)
    other = next((reading for reading in list_readings(analysis) if reading is not analysis), None)
    return PassedBatch(
        step,
        dims,
        analysis.find_ambiguous_leaves(),
        _find_per_example_state(analysis, dims),
        analysis.find_implied_batch_leaves(),
        analysis.find_mapped_leaves(),
        without_state(other.batch_dims) if other else None,
    )


def _explain_shapes(step: FlatUserStep, leaves: Sequence[Any], state: Collection[int]) -> list[str]:
    """Returns hints for a shape error in a step that may have got another step's results."""
    if from_workers := find_worker_results(step, leaves) - set(state):
        path = step.infos[min(from_workers)].path
        return [f"{path} may have a worker dim; x.reshape(-1, *x.shape[2:]) turns it into a batch."]
    if any(map(is_global, leaves)):
        return ["A step's per-example results have the batch size of all processes together."]
    return []


def _analyze_as_passed(
    step: FlatUserStep,
    types: Types,
    leaves: Sequence[Any],
    mesh: Decision[Mesh] | None,
    axes: Mapping[str, int],
) -> StepAnalysis:
    """Analyzes a step with one process's shapes, also if a part of its batch is global."""
    try:
        return analyze_step(step, types, mesh, axes, step.given_dims)
    except SHAPE_ERRORS:
        if jax.process_count() == 1 or not may_be_local(step.options.host_batch):
            raise
        # Local examples x[8] may have met global targets y[16]. Retry with matching sizes.
        for resized in propose_batch_sizes(step, types, leaves):
            with contextlib.suppress(*SHAPE_ERRORS, IndexError):
                analysis = analyze_step(step, resized.types, mesh, axes, step.given_dims)
                resized_only_batch_dims = resized.dims.items() <= analysis.batch_dims.items()
                if resized_only_batch_dims:
                    return analysis
        raise


def _find_per_example_state(
    analysis: StepAnalysis, dims: Mapping[int, int]
) -> list[PerExampleState]:
    """Returns the state leaves whose rows the step matches with those of a leaf in ``dims``."""
    get_groups = analysis.graph.get_dim_groups().get_groups
    leaf_by_group = {get_groups(analysis.leaves[index])[dim]: index for index, dim in dims.items()}
    per_example_state = []
    for index, dim in analysis.batch_dims.items():
        array = analysis.leaves[index]
        group = get_groups(array)[dim]
        if index not in dims and group in leaf_by_group:
            per_example_state.append(PerExampleState(index, array.shape[dim], leaf_by_group[group]))
    return per_example_state
