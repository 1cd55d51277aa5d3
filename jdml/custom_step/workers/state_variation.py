"""Finds the state that may come to differ between workers over many calls.

A counter that one call makes differ may decide a branch in the next call, or in another step that
shares the state, as in a GAN. The labels of :mod:`.variation` are therefore propagated
through all steps of a state, until they stop growing. :mod:`.checks` judges the result.

A branch is *divergent* if it contains a collective that only some workers might run.
"""

import dataclasses
import weakref
from collections.abc import Mapping
from typing import NamedTuple

import jax

from jdml.aggregate.admm_monitor import WATCHED_METRICS, DivergenceMonitor, make_monitor
from jdml.aggregate.description import MethodDescription
from jdml.custom_step.analysis.roles import StepAnalysis
from jdml.custom_step.creation import TracedState
from jdml.custom_step.signature import ProgramSignature
from jdml.custom_step.workers.draws import find_per_example_draws
from jdml.custom_step.workers.variation import DivergentBranch, Source, Variation, trace_variation
from jdml.sharding.paths import leaves_with_paths
from jdml.tracing.components import group_by
from jdml.tracing.dataflow import NO_LABELS, Labels, propagate_labels


@dataclasses.dataclass(frozen=True, eq=False)
class StateArray:
    """One array of a state from ``init``, which has the same record in every step.

    Attributes:
      type: Its type, with the worker dim.
      initial_labels: Why it differs between workers from the start, if it does.
      steps: The steps that use the state. All its arrays share this list, to which
        :meth:`WorkerAnalysis.register` appends.
      methods: The distributed algorithms in the state's optimizers, such as ADMM.
      watched: If it is a metric of ADMM, the monitor that reads it to detect divergence, and the
        name of the metric.
    """

    type: jax.ShapeDtypeStruct
    initial_labels: Labels
    steps: list[weakref.ref[WorkerAnalysis]]
    methods: list[MethodDescription]
    watched: tuple[DivergenceMonitor, str] | None


_array_by_type_id: dict[int, StateArray] = {}
"""Extends the registry of ``jdml.train.saving.worker_states``, which holds the same types."""


def register_state_arrays(traced: TracedState) -> list[StateArray]:
    """Returns the records for the arrays of a new state."""
    computed_labels = iter(trace_variation(traced.jaxpr, []).results)
    steps: list[weakref.ref[WorkerAnalysis]] = []
    methods = [init.description for init in traced.inits]
    watched_by_id = _find_watched_metrics(traced)
    for index, array_type in enumerate(traced.types):
        # An array from before `init`, such as a pretrained weight, is not a result of its jaxpr.
        labels = NO_LABELS if index in traced.existing else next(computed_labels)
        watched = watched_by_id.get(id(array_type))
        _array_by_type_id[id(array_type)] = StateArray(array_type, labels, steps, methods, watched)
    return list(map(get_state_array, traced.types))


def _find_watched_metrics(traced: TracedState) -> dict[int, tuple[DivergenceMonitor, str]]:
    """Creates the monitors of a state; returns ``StateArray.watched`` by the id of the type."""
    watched = {}
    for init, method in zip(traced.inits, traced.methods, strict=True):
        monitor = make_monitor(init, traced.num_workers or 1)
        if monitor is None or method.path is None:
            continue
        type_by_path = dict(leaves_with_paths(traced.rebuild(traced.types)))
        for name in WATCHED_METRICS:
            watched[id(type_by_path[f"{method.path}/metrics/{name}"])] = monitor, name
    return watched


def get_state_array(array_type: jax.ShapeDtypeStruct) -> StateArray:
    """Returns the record for a value of ``WorkerState.types``."""
    return _array_by_type_id[id(array_type)]


class StateVariation(NamedTuple):
    """The labels of a state's arrays after any calls, and the ``Variation`` of all its steps."""

    labels: dict[StateArray, Labels]
    divergent_branches: list[DivergentBranch]
    exchanges_weights: bool


class WorkerAnalysis:
    """A traced step with workers, as a function from the labels of its state to new ones.

    Args:
      signature: The step's analysis and layout.
      state: Leaf index → array, for the leaves with a worker dim.
    """

    def __init__(self, signature: ProgramSignature, state: Mapping[int, StateArray]) -> None:
        self.signature = signature
        self.state = state
        self.analysis = signature.layout.analysis
        self._draws = find_per_example_draws(self.analysis.trace.jaxpr, self.analysis)
        self._successors = _find_state_successors(self.analysis, state)
        self._registered_steps = next((array.steps for array in state.values()), [])

    def register(self) -> None:
        """Includes this step in the analysis of the state's later steps, as long as it exists."""
        self._registered_steps.append(weakref.ref(self))

    def list_steps_of_state(self) -> list[WorkerAnalysis]:
        """Returns this step, and the registered ones with the same state."""
        others = (reference() for reference in self._registered_steps)
        return [self, *filter(None, others)]

    def propagate(self, labels: dict[StateArray, Labels]) -> Variation:
        """Adds the effect of one call to ``labels``, and returns that call's variation."""
        arguments = [NO_LABELS] * len(self.analysis.leaves)
        for index in self.signature.batch_dims:
            arguments[index] = Source.EXAMPLES.labels
        for index, array in self.state.items():
            arguments[index] = labels[array]
        scales_losses = self.analysis.step.options.precision == "float16"
        jaxpr = self.analysis.trace.jaxpr
        variation = trace_variation(jaxpr, arguments, self._draws, scales_losses)
        for index, result_index in self._successors.items():
            labels[self.state[index]] |= variation.results[result_index]
        return variation


def find_state_variation(steps: list[WorkerAnalysis]) -> StateVariation:
    """Simulates calls of the steps until the labels are stable, or until a branch diverges."""
    labels = {array: array.initial_labels for step in steps for array in step.state.values()}
    while True:
        before = dict(labels)
        calls = [step.propagate(labels) for step in steps]
        divergent_branches = [branch for call in calls for branch in call.divergent_branches]
        if divergent_branches or labels == before:
            exchanges_weights = any(call.exchanges_weights for call in calls)
            return StateVariation(labels, divergent_branches, exchanges_weights)


def _find_state_successors(
    analysis: StepAnalysis, state: Mapping[int, StateArray]
) -> dict[int, int]:
    """Returns leaf index → result index, for the arrays of the state that the step returns."""
    successors = {}
    scalars = []
    for index in sorted(state.keys() & analysis.successors.keys()):
        is_nnx_variable = index < analysis.step.num_variables
        if is_nnx_variable or analysis.leaves[index].size > 1:
            successors[index] = analysis.successors[index]
        else:
            scalars.append(index)
    returns_whole_state = state.keys() <= analysis.successors.keys()
    return successors | _match_scalars(analysis, scalars, returns_whole_state)


def _match_scalars(
    analysis: StepAnalysis, scalars: list[int], returns_whole_state: bool
) -> dict[int, int]:
    """Returns the successors of scalar leaves, by their paths and then by the dataflow.

    The analysis pairs scalars of one dtype in order. That suffices for sharding, but may take a
    number of correct predictions for an optimizer's new count.
    """
    if not scalars:
        return {}
    result_paths = [path for path, _ in leaves_with_paths(analysis.trace.results)]
    leaf_labels: list[Labels] = [frozenset({"an array"})] * len(analysis.leaves)
    for index in scalars:
        leaf_labels[index] = frozenset({index})
    dependencies = propagate_labels(analysis.trace.jaxpr, leaf_labels)
    result_types = [(array.shape, array.dtype) for array in analysis.graph.results]
    results_by_type = group_by(range(len(result_types)), lambda result: result_types[result])

    successors = {}
    for index in scalars:
        leaf = analysis.leaves[index]
        candidates = results_by_type[leaf.shape, leaf.dtype]
        # The leaf "opt_state/0/count" matches the results whose paths end in "/0/count".
        suffix = "/" + analysis.step.infos[index].path.partition("/")[2]
        same_path = [result for result in candidates if result_paths[result].endswith(suffix)]
        if not same_path and not returns_whole_state:  # as in an evaluation
            continue
        candidates = same_path or candidates
        dependents = [result for result in candidates if index in dependencies[result]]
        if dependents:
            # Prefer `count + 1` to a metric that depends on the count and on other leaves.
            successors[index] = min(dependents, key=lambda result: len(dependencies[result]))
        elif analysis.successors[index] in candidates:
            successors[index] = analysis.successors[index]
        else:
            successors[index] = candidates[0]
    return successors
