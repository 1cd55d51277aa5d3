"""Averages metrics and model state over workers, to hide automatic local steps from user code.

With local steps, as in local SGD, the workers communicate only every few steps, so metrics and
model state have a worker dim. If ``local_steps="auto"`` chose this, ``Trainer.step`` and ``fit``'s
``between=`` hook must still see what an ordinary step would give. Computing those means
synchronizes the workers.
"""

import functools
from collections.abc import Callable, Mapping
from typing import Any

import jax
import jax.numpy as jnp
from jax.sharding import NamedSharding, PartitionSpec

from jdml._typing import Metrics, PyTree
from jdml.runtime import sent_bytes
from jdml.sharding.programs.byte_counting import call_and_count_bytes
from jdml.sharding.user_mesh.explicit import call_on_auto_axes
from jdml.step.build.gradients.worker_weighting import average_worker_metrics
from jdml.train import TrainState, TrainStep
from jdml.train.running.settings import HookResult, StepHook
from jdml.train.step.consensus import mean_over_dim_0

HOOK_MESSAGE = (
    "but between= gets the means over the workers, so this fit makes them wait for each other in "
    "every step; with local_steps=True it gets each worker's own metrics"
)


class WorkerMeans:
    """Jitted means over the workers of a step. Results stay on the devices; no host blocks."""

    def __init__(self, step: TrainStep) -> None:
        self._step = step
        stacked = jax.tree.map(lambda x: x.sharding, step.abstract_state.model_state)
        unstacked = jax.tree.map(lambda x: x.update(spec=PartitionSpec(*x.spec[1:])), stacked)
        self._metrics = jax.jit(
            functools.partial(_mean_metrics, step.function.get_unweighted_metrics()),
            out_shardings=NamedSharding(step.mesh, PartitionSpec()),
        )
        self._mean = jax.jit(
            functools.partial(jax.tree.map, mean_over_dim_0), out_shardings=unstacked
        )
        repeat = functools.partial(_broadcast_to_workers, step.config.num_workers)
        self._repeat = jax.jit(repeat, out_shardings=stacked)

    def metrics(self, metrics: Mapping[str, Any]) -> Metrics:
        """Averages the per-worker metrics of one step. Every process must call this."""
        return self._call(self._metrics, metrics)

    def wrap_hook(self, hook: StepHook) -> StepHook:
        """Wraps a hook so that it receives means; a model state that it returns is broadcast."""

        def with_means(
            state: TrainState,
            number: int,
            metrics: Mapping[str, Any] | None,
            stopping: Callable[[], int],
        ) -> HookResult:
            before = sent_bytes.total()
            averaged = state._replace(model_state=self._call(self._mean, state.model_state))
            means = metrics and self.metrics(metrics)
            sent = sent_bytes.total() - before
            result = hook(averaged, number, means, stopping) or HookResult(averaged, number)
            if result.state is not averaged:
                model_state = self._call(self._repeat, result.state.model_state)
                state = result.state._replace(model_state=model_state)
            return result._replace(state=state, bytes_sent=result.bytes_sent + sent)

        return with_means

    def _call(self, function: Callable[[PyTree], PyTree], tree: PyTree) -> PyTree:
        """Calls a jitted function on Auto axes, and counts the bytes that it sends."""
        if not jax.tree.leaves(tree):
            return tree
        call = functools.partial(call_and_count_bytes, function, self._step.mesh)
        return self._step.for_caller(call_on_auto_axes(call, self._step.mesh, tree))


def _mean_metrics(unweighted: dict[str, PyTree], metrics: Metrics) -> Metrics:
    """Averages over workers, weighting the loss and its metrics by each one's ``with_count``.

    ``unweighted`` maps the other metrics, such as the optimizer's, to flags that mark per-worker
    leaves. Those leaves get a plain mean.
    """
    plain = {name: x for name, x in metrics.items() if name in unweighted}
    flags = {name: unweighted[name] for name in plain}
    plain = jax.tree.map(
        lambda x, per_worker: jnp.mean(x, axis=0) if per_worker else x, plain, flags
    )
    weighted = {name: x for name, x in metrics.items() if name not in unweighted}
    loss, weighted, _ = average_worker_metrics(weighted.pop("loss"), weighted)
    return {"loss": loss, **weighted, **plain}


def _broadcast_to_workers(num_workers: int, tree: PyTree) -> PyTree:
    return jax.tree.map(lambda x: jnp.broadcast_to(x, (num_workers, *x.shape)), tree)
