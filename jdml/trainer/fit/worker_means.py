"""Gives the user means over the workers, also where jdml has chosen local steps.

Such steps leave their metrics and the model's state on each worker. ``Trainer.step`` and a hook get
what they would get from an ordinary step, for which the workers then wait for each other.
"""

import functools
from collections.abc import Callable, Mapping
from typing import Any

import jax
import jax.numpy as jnp
from jax.sharding import NamedSharding, PartitionSpec

from jdml._typing import PyTree
from jdml.runtime import sent_bytes
from jdml.sharding.explicit import call_on_auto_axes
from jdml.sharding.programs.byte_counting import call_and_count_bytes
from jdml.train import TrainState, TrainStep
from jdml.train.running.settings import HookResult, StepHook
from jdml.train.step.consensus import mean_over_dim_0
from jdml.train.step.loss.gradients import Metrics
from jdml.train.step.loss.worker_weighting import average_worker_metrics

HOOK_MESSAGE = (
    "between= gets the means over the workers, so they wait for each other in every step; with "
    "local_steps=True it gets each worker's own metrics"
)


class WorkerMeans:
    """The means for a step with ``local_steps``. They stay on the devices, and no host waits."""

    def __init__(self, step: TrainStep) -> None:
        self._step = step
        stacked = jax.tree.map(lambda x: x.sharding, step.abstract_state.model_state)
        once = jax.tree.map(lambda x: x.update(spec=PartitionSpec(*x.spec[1:])), stacked)
        self._metrics = jax.jit(
            functools.partial(_mean_metrics, step.program.get_unweighted_metrics()),
            out_shardings=NamedSharding(step.mesh, PartitionSpec()),
        )
        self._mean = jax.jit(functools.partial(jax.tree.map, mean_over_dim_0), out_shardings=once)
        repeat = functools.partial(_broadcast_to_workers, step.program.config.num_workers)
        self._repeat = jax.jit(repeat, out_shardings=stacked)

    def metrics(self, metrics: Mapping[str, Any]) -> Metrics:
        """The metrics of the whole batch, from those of one step; every process must call it."""
        return self._call(self._metrics, metrics)

    def wrap_hook(self, hook: StepHook) -> StepHook:
        """The hook, which gets and returns the model's state without a worker dim."""

        def with_means(
            state: TrainState,
            number: int,
            metrics: Mapping[str, Any] | None,
            stopping: Callable[[], int],
        ) -> HookResult:
            before = sent_bytes.total()
            shown = state._replace(model_state=self._call(self._mean, state.model_state))
            means = metrics and self.metrics(metrics)
            sent = sent_bytes.total() - before
            result = hook(shown, number, means, stopping) or HookResult(shown, number)
            if result.state is not shown:
                model_state = self._call(self._repeat, result.state.model_state)
                state = result.state._replace(model_state=model_state)
            return result._replace(state=state, bytes_sent=result.bytes_sent + sent)

        return with_means

    def _call(self, function: Callable[[PyTree], PyTree], tree: PyTree) -> PyTree:
        if not jax.tree.leaves(tree):
            return tree
        call = functools.partial(call_and_count_bytes, function, self._step.mesh)
        return self._step.for_caller(call_on_auto_axes(call, self._step.mesh, tree))


def _mean_metrics(unweighted: dict[str, PyTree], metrics: Metrics) -> Metrics:
    """Only the loss's metrics are weighed by its count; ``of_chain`` says which others differ."""
    plain = {name: x for name, x in metrics.items() if name in unweighted}
    flags = {name: unweighted[name] for name in plain}
    plain = jax.tree.map(lambda x, own: jnp.mean(x, axis=0) if own else x, plain, flags)
    weighed = {name: x for name, x in metrics.items() if name not in unweighted}
    loss, weighed, _ = average_worker_metrics(weighed.pop("loss"), weighed)
    return {"loss": loss, **weighed, **plain}


def _broadcast_to_workers(num_workers: int, tree: PyTree) -> PyTree:
    return jax.tree.map(lambda x: jnp.broadcast_to(x, (num_workers, *x.shape)), tree)
