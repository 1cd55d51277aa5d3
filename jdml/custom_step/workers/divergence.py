"""Connects a ``jdml.jit`` step to the host-side monitors that warn if ADMM diverges.

A *monitor* is called before and after each step, and watches ADMM's residual. The user's step does
not return the optimizer's metrics, so the monitor reads them from the new optimizer state. It
belongs to that state, and all steps and batch shapes that update this state share it.
"""

import dataclasses
from collections.abc import Sequence

import jax

from jdml.aggregate.admm_monitor import WATCHED_METRICS, DivergenceMonitor
from jdml.aggregate.admm_stability import has_hidden_layer
from jdml.custom_step.analysis.roles import StepAnalysis
from jdml.custom_step.workers.state_variation import WorkerAnalysis


@dataclasses.dataclass
class StepMonitor:
    """A monitor, with the index of each of its metrics among the flat results of one step."""

    monitor: DivergenceMonitor
    analysis: StepAnalysis
    result_indices: dict[str, int]

    def before_step(self) -> None:
        self.monitor.before_step(self._has_hidden_layer)

    def after_step(self, results: Sequence[jax.Array]) -> None:
        self.monitor.after_steps({name: results[i] for name, i in self.result_indices.items()})

    def _has_hidden_layer(self) -> bool:
        """Checks for a neural network, which the monitor judges differently from a linear model."""
        analysis = self.analysis
        for site in analysis.sites:  # one for each loss that jdml.grad differentiates
            if has_hidden_layer(site.loss.jaxpr, range(site.loss.num_params)):
                return True
        # The step itself has the equations of a loss that plain jax.grad differentiates.
        returned_weights = analysis.weights & analysis.successors.keys()
        return has_hidden_layer(analysis.trace.jaxpr, returned_weights)


def find_monitors(step: WorkerAnalysis) -> list[StepMonitor]:
    """Returns the monitors for which this step updates every metric that they read."""
    analysis = step.analysis
    indices_by_monitor: dict[DivergenceMonitor, dict[str, int]] = {}
    for index, array in step.state.items():
        result_index = analysis.successors.get(index)
        # `successors` maps an argument to its new value; a `forwarded` result is unchanged.
        if array.watched and result_index is not None and result_index not in analysis.forwarded:
            monitor, name = array.watched
            indices_by_monitor.setdefault(monitor, {})[name] = result_index
    monitors = []
    for monitor, indices in indices_by_monitor.items():
        if len(indices) == len(WATCHED_METRICS):
            monitors.append(StepMonitor(monitor, analysis, indices))
    return monitors
