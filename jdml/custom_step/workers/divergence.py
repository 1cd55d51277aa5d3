"""Connects a custom step to the monitors that warn if ADMM diverges.

A custom step returns no metrics of its optimizer, so the monitors read them from its new state. A
monitor belongs to the state, and all steps and batch shapes that update this state share it.
"""

import dataclasses
from collections.abc import Sequence

import jax

from jdml.aggregate.admm_monitor import WATCHED_METRICS, DivergenceMonitor
from jdml.aggregate.admm_stability import has_hidden_layer
from jdml.custom_step.analysis.roles import StepAnalysis
from jdml.custom_step.workers.state_variation import WorkerStep


@dataclasses.dataclass
class StepMonitor:
    """A monitor, with the index of each of its metrics among the results of one planned step."""

    monitor: DivergenceMonitor
    analysis: StepAnalysis
    result_indices: dict[str, int]

    def before_step(self) -> None:
        self.monitor.before_step(self._is_network)

    def after_step(self, results: Sequence[jax.Array]) -> None:
        self.monitor.after_steps({name: results[i] for name, i in self.result_indices.items()})

    def _is_network(self) -> bool:
        analysis = self.analysis
        for site in analysis.sites:
            if has_hidden_layer(site.loss.jaxpr, range(site.loss.num_params)):
                return True
        # The step itself has the equations of a loss that plain jax.grad differentiates.
        return has_hidden_layer(analysis.trace.jaxpr, analysis.weights & analysis.successors.keys())


def find_monitors(step: WorkerStep) -> list[StepMonitor]:
    """Returns the monitors of the methods whose state this step updates."""
    analysis = step.analysis
    indices_by_monitor: dict[DivergenceMonitor, dict[str, int]] = {}
    for index, array in step.state.items():
        result_index = analysis.successors.get(index)
        if array.watched and result_index is not None and result_index not in analysis.forwarded:
            monitor, name = array.watched
            indices_by_monitor.setdefault(monitor, {})[name] = result_index
    monitors = []
    for monitor, indices in indices_by_monitor.items():
        if len(indices) == len(WATCHED_METRICS):
            monitors.append(StepMonitor(monitor, analysis, indices))
    return monitors
