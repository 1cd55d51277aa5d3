"""Calls a user's loss with the mesh and the random keys that it needs, and checks it once.

Every kind of gradient calls the loss through a ``LossCaller``. All arguments here are those of one
worker.
"""

import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from jax.sharding import PartitionSpec as P

from jdml._internals.errors import Failure
from jdml._typing import PyTree
from jdml.compiler.analysis.shard_statistics import find_shard_statistic
from jdml.compiler.gradient_passes.differentiation import (
    GradientFn,
    GradientResult,
    LossWeights,
    mix_into_keys,
)
from jdml.sharding.batches.samples import resolve_sample_dims, sample_spec
from jdml.sharding.constrain import call_in_mesh
from jdml.sharding.trees.lost_writes import check_no_lost_writes, find_state_in_params
from jdml.sharding.user_mesh.explicit_fallback import ExplicitFallback
from jdml.step.build.gradients import objective
from jdml.step.build.gradients.batch import get_part_shapes
from jdml.step.build.gradients.config import GradientConfig
from jdml.step.build.gradients.interface import WeightLayout


class LossCaller:
    """Traces functions of one loss. Each check runs only until it has passed.

    Attributes:
      explicit: Calls a loss on Auto axes, and retraces it on Explicit axes if it needs those.
      running_totals: The paths of the model state's counters to which each worker adds its own
        examples. They are known after :meth:`check_workers`.
    """

    def __init__(self, config: GradientConfig, layout: WeightLayout) -> None:
        self._config = config
        self._layout = layout
        # `find_shard_statistic` finds means and the like over one shard in the loss's shard_maps.
        self.explicit = ExplicitFallback(config.caller, config.given_mesh, find_shard_statistic)
        self.running_totals: frozenset[str] = frozenset()
        self._has_checked_writes = False
        # These two start as passed if there is nothing to check.
        self._has_checked_workers = config.num_workers == 1
        self._has_checked_micro_batches = config.loss_per_part

    def loss_fn(self, params: PyTree, *others: PyTree) -> PyTree:
        """Calls the configuration's loss, which may need Explicit axes, on Auto axes."""
        *model_state, batch, key = others
        specs = self._layout.specs

        def get_specs() -> list[P]:
            weight_specs = [self._layout.join(specs.params, specs.frozen)]
            if model_state:
                weight_specs.append(specs.model_state)
            return self._list_specs(weight_specs, batch, key)

        return self.explicit.call(self._config.loss_fn, params, *others, get_specs=get_specs)

    def _list_specs(self, weight_specs: PyTree, batch: PyTree, key: jax.Array | None) -> list[P]:
        """Returns the spec of each leaf of ``(weights, batch, key)`` in the user's own program."""
        dims = resolve_sample_dims("step", batch, self._config.sample_dims)
        batch_specs = [sample_spec(dim, self._config.all_batch_axes) for dim in dims]
        return jax.tree.leaves((weight_specs, batch_specs, jax.tree.map(lambda _: P(), key)))

    def __call__(
        self,
        function: GradientFn,
        weights: LossWeights,
        batch: PyTree,
        key: jax.Array,
        scale: jax.Array | None,
    ) -> GradientResult:
        """Calls ``function``, which calls the loss, with the worker's random keys and the mesh."""
        config = self._config
        if config.num_workers > 1:  # so that dropout differs between workers
            weights = weights._replace(model_state=mix_into_keys(key, weights.model_state))
        arguments = weights, batch, key, scale
        try:
            if config.rules is None:
                results = function(*arguments)
            else:
                results = call_in_mesh(function, config.mesh, *arguments)
        except (ValueError, NotImplementedError) as error:
            # A pipeline takes the loss apart, and so cannot call it through `loss_fn`.
            if not (config.is_pipeline and Failure.NEEDS_EXPLICIT_AXES.matches(error)):
                raise
            raise ValueError(
                "make_step: the loss needs Explicit axes, which do not work with a pipeline. "
                "Write the loss for Auto axes."
            ) from error
        # An evaluated jaxpr returns its constants as Python numbers.
        return jax.tree.map(lambda x: x if isinstance(x, jax.Array) else jnp.asarray(x), results)

    def accepts(self, weights: LossWeights, batch: PyTree, key: jax.Array) -> bool:
        """Checks whether the loss takes this batch; it may be written for a micro-batch's size."""
        loss = objective.make_plain_loss(self._config)
        try:
            self._inspect(lambda arguments: loss(*arguments), weights, batch, key)
        except TypeError, ValueError, AssertionError:
            return False
        return True

    def check_writes(self, weights: LossWeights, batch: PyTree, key: jax.Array) -> None:
        """Raises ``ValueError`` if the loss updates state that is among its parameters."""
        if not self._has_checked_writes and (state := find_state_in_params(weights.params)):
            loss = objective.make_plain_loss(self._config)
            check = functools.partial(check_no_lost_writes, self._config.caller, loss, state)
            self._inspect(check, weights, self._get_loss_batch(weights, batch, key), key)
        self._has_checked_writes = True

    def check_workers(self, weights: LossWeights, batch: PyTree, key: jax.Array) -> None:
        """Finds the running totals, and checks that the workers' other results can be averaged."""
        if not self._has_checked_workers:
            batch = self._get_loss_batch(weights, batch, key)
            self._inspect(self._check_workers, weights, batch, key)
        self._has_checked_workers = True

    def check_micro_batches(
        self, num_parts: int, weights: LossWeights, batch: PyTree, key: jax.Array
    ) -> None:
        """Checks that the results can be averaged over ``num_parts`` parts of ``batch``."""
        config = self._config
        if num_parts > 1 and not self._has_checked_micro_batches:
            check = functools.partial(objective.check_micro_batches, config, num_parts)
            self._inspect(check, weights, get_part_shapes(config, batch, config.accumulate), key)
            self._has_checked_micro_batches = True

    def _get_loss_batch(self, weights: LossWeights, batch: PyTree, key: jax.Array) -> PyTree:
        """Returns the worker's whole batch, or one micro-batch if the loss gets only those."""
        config = self._config
        if config.accumulate == 1:
            return batch
        if config.wants_whole_batch and self.accepts(weights, batch, key):
            return batch
        return get_part_shapes(config, batch, config.accumulate)

    def _check_workers(self, arguments: PyTree) -> None:
        weights_differ = self._layout.weights_differ
        self.running_totals = objective.check_workers(self._config, arguments, weights_differ)

    def _inspect(
        self,
        check: Callable[[PyTree], object],
        weights: LossWeights,
        batch: PyTree,
        key: jax.Array,
    ) -> None:
        """Calls ``check((params, model_state, batch, key))`` where the loss can be traced."""
        errors: list[objective.SplitLossError] = []

        def run_check(weights: LossWeights, batch: PyTree, key: jax.Array) -> tuple[()]:
            params = self._layout.join(weights.params, weights.frozen)
            try:
                check((params, weights.model_state, batch, key))
            except objective.SplitLossError as error:
                errors.append(error)  # If it were raised here, `explicit` would retry the trace.
            return ()

        def call(weights: LossWeights, batch: PyTree, key: jax.Array, scale: None) -> Any:
            get_specs = functools.partial(self._list_specs, self._layout.specs, batch, key)
            return self.explicit.call(run_check, weights, batch, key, get_specs=get_specs)

        jax.eval_shape(functools.partial(self, call), weights, batch, key, None)
        if errors:
            raise errors[0]
