"""The gradient of each worker, which the Trainer and ``make_step`` take by default.

A step without workers counts as a single worker. Each worker differentiates the loss on its own
part of the batch. Where that would change the result, as for a contrastive loss, the workers
instead *share* one loss on the global batch, and each gets its partial (unreduced) term of the
gradient.
"""

import dataclasses

import jax
from jax.sharding import PartitionSpec

from jdml._typing import PyTree
from jdml.compiler.gradient_passes.differentiation import LossWeights, mix_into_keys
from jdml.sharding.multihost.arrays import is_key
from jdml.sharding.trees.divisibility import entry_to_axes
from jdml.step.build.gradients.batch import choose_num_micro_batches, constrain_on, split_batch
from jdml.step.build.gradients.config import GradientConfig
from jdml.step.build.gradients.interface import Gradient, GradientInputs, Gradients, WeightLayout
from jdml.step.build.gradients.loss_gradient import LossGradient
from jdml.step.build.gradients.objective import SplitLossError, UnprovedLossError
from jdml.step.build.gradients.worker_map import run_on_workers, split_step_key


class WorkerGradient(Gradient):
    """Maps a ``LossGradient`` over the workers. A shared loss counts as that of a single worker.

    Args:
      config, layout: The loss, and its weights.
      prefers_shared_loss: Whether to share the loss even if that changes only the random numbers,
        as for a plain optimizer. It needs ``config.can_share_loss``.

    Attributes:
      config: Gets ``partial_axes`` once a trace has let the workers share their loss.
      loss: The gradient of one worker.
    """

    def __init__(
        self, config: GradientConfig, layout: WeightLayout, prefers_shared_loss: bool = False
    ) -> None:
        self.config = config
        self.loss = LossGradient(config.loss_config, layout)
        self._layout = layout
        self._prefers_shared_loss = prefers_shared_loss
        self._may_warn = config.warns_of_uneven_batch

    def __call__(self, inputs: GradientInputs) -> Gradients:
        config = self.config
        if (count := choose_num_micro_batches(config, inputs.batch)) != config.accumulate:
            adapted = dataclasses.replace(config, accumulate=count)
            return WorkerGradient(adapted, self._layout, self._prefers_shared_loss)(inputs)
        # The choice is open until the loss is shared, and sharing needs equal weights.
        if config.can_share_loss and not (config.partial_axes or self._layout.weights_differ):
            return self._choose_loss_and_compute(inputs)
        return self._compute(inputs)

    def _choose_loss_and_compute(self, inputs: GradientInputs) -> Gradients:
        """Runs a loss per worker, or a shared loss if that is preferred or needed.

        A loss cannot be shared if it names the workers' axis, or is written for the size of one
        worker's batch. Each worker then keeps its own, unless that certainly changes a result.
        """
        refusal = None
        if not self._prefers_shared_loss:
            try:
                return self._compute(inputs)
            except UnprovedLossError:
                pass
            except SplitLossError as error:
                refusal = error
        try:
            return self._share_loss_and_compute(inputs)
        except SplitLossError:  # The micro-batches change the result.
            raise
        except Exception as cause:  # A loss for one worker may fail in any way.
            if refusal is not None:
                raise refusal from cause
        self.config = dataclasses.replace(self.config, may_share_loss=False)
        self.loss = LossGradient(self.config, self._layout)
        return self._compute(inputs)  # This also reports a fault of the loss itself.

    def _share_loss_and_compute(self, inputs: GradientInputs) -> Gradients:
        """Lets the workers share one loss from now on, unless that raises an error."""
        config = dataclasses.replace(self.config, partial_axes=entry_to_axes(self.config.workers))
        sharing = WorkerGradient(config, self._layout)
        sharing._may_warn = self._may_warn
        result = sharing._compute(inputs)
        self.config, self.loss, self._may_warn = config, sharing.loss, False
        return result

    def _compute(self, inputs: GradientInputs) -> Gradients:
        config = self.loss.config
        batches = split_batch(config, inputs.batch, self._may_warn)
        self._may_warn = False  # A later shape is usually the short last batch of an epoch.
        keys, _ = split_step_key(inputs.key, config.num_workers)
        arguments = inputs.weights, batches, keys, inputs.scale
        result = run_on_workers(config, self._on_worker, arguments, self._layout.per_worker)
        if result.form == "partial":
            # A shared loss ran as one worker: [1, workers, ...] becomes [workers, ...].
            terms = jax.tree.map(lambda x: x[0], (result.gradients, result.partial_metrics))
            result = result.replace(gradients=terms[0], partial_metrics=terms[1])
        if config.shares_keys:
            result = result.replace(model_state=self._with_first_keys(result.model_state, inputs))

        def constrain(gradient: jax.Array, spec: PartitionSpec) -> jax.Array:
            return constrain_on(config.mesh, gradient, PartitionSpec(self.config.workers, *spec))

        gradients = jax.tree.map(constrain, result.gradients, self._layout.gradient_specs)
        return result.replace(gradients=gradients, running_totals=self.loss.call.running_totals)

    def _on_worker(
        self, weights: LossWeights, batch: PyTree, key: jax.Array, scale: jax.Array | None
    ) -> Gradients:
        self.loss.call.check_writes(weights, batch, key)
        self.loss.call.check_workers(weights, batch, key)
        return self.loss(GradientInputs(weights, batch, key, scale))

    def _with_first_keys(self, model_states: PyTree, inputs: GradientInputs) -> PyTree:
        """Returns the workers' new model states, with all random keys replaced by worker 0's.

        Averaging the model states would broadcast these keys. To avoid that communication, each
        worker derives them from its old state, as ``LossCaller`` does for worker 0. The loss itself
        must therefore not change the keys.
        """
        first_key = split_step_key(inputs.key, 1)[0][0]  # Indexing all keys would need a broadcast.
        first = inputs.weights.model_state
        report = self.loss.split_report
        if self.config.accumulate == 1 or (report is not None and report.is_exact):
            first = mix_into_keys(first_key, first)
        else:
            for number in range(self.config.accumulate):
                first = mix_into_keys(jax.random.fold_in(first_key, number), first)
        return jax.tree.map(lambda own, key: key if is_key(own) else own, model_states, first)
