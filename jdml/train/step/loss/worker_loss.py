"""Calls the loss on one worker: with its rules, its kind of mesh axes, and constraints."""

import contextlib
import copy
import dataclasses
import functools
from collections.abc import Callable, Iterator
from typing import Any

import jax
import jax.numpy as jnp

from jdml._internals.errors import Failure
from jdml._typing import PyTree
from jdml.partition.accumulation.loops import ShardedCall, run_split_loss
from jdml.partition.accumulation.split import CutReport, LossSplit
from jdml.partition.pipeline.intra_stage_sharding import IntraStageLayout
from jdml.partition.pipeline.staged_loss import StagedLoss
from jdml.runtime.messages import describe_error
from jdml.sharding.auto.step import ActivationPass, DeferredReductions
from jdml.sharding.constrain import call_in_mesh
from jdml.sharding.host_arrays import is_key
from jdml.sharding.partial_gradients.passes import (
    StepLayout,
    call_for_partial_gradients,
    call_with_deferred_reductions,
)
from jdml.sharding.paths import leaves_with_paths
from jdml.sharding.samples import resolve_sample_dims
from jdml.tracing.call import trace_call
from jdml.tracing.interpret import evaluate
from jdml.train.step.config import StepConfig
from jdml.train.step.frozen import unwrap_lookahead
from jdml.train.step.layout import StateLayout
from jdml.train.step.loss.batch import join_micro_batches
from jdml.train.step.loss.exact_accumulation import trace_and_split_gradients
from jdml.train.step.loss.explicit_loss import call_explicit_loss
from jdml.train.step.loss.gradients import (
    DifferentiatedLoss,
    GradientResult,
    LossWeights,
    SharedInputs,
    WorkerGradientFn,
    average_micro_batches,
    mix_into_keys,
)
from jdml.train.step.loss.objective import check_objective
from jdml.train.step.loss.partial_metrics import select_small_metrics, with_partial_metrics
from jdml.train.step.validate import WorkerAxis


class InexactMicroBatchesError(ValueError):
    """A step with ``must_be_exact`` has found that its micro-batches would change the result."""

    def __init__(self, count: int, reason: str) -> None:
        super().__init__(
            f"Trainer: the step fits only with {count} micro-batches, which change its result, "
            f"because {reason}. Use fewer samples, or accept that with accumulate={count}."
        )


class WorkerLoss:
    """Differentiates a loss for a state of this layout.

    Attributes:
      activations: Constrains the activations, and checks the traffic of the compiled step.
      needs_explicit: Whether a trace has shown that the loss needs Explicit axes.
      cut: What the last trace with ``whole_batch`` has made of ``accumulate``.
      exact_gradients: With ``term_axes``, the paths of the parameters whose gradients the last
        trace has summed over the workers exactly, wholly or in part.
    """

    def __init__(self, config: StepConfig, layout: StateLayout) -> None:
        self.config = config
        self.layout = layout
        self.needs_explicit = False
        self.split_report: CutReport | None = None
        self._checks_objective = not config.loss_per_part
        specs = unwrap_lookahead(layout.param_specs)
        self._specs = LossWeights(specs, layout.frozen_specs, layout.model_state_specs)
        self.exact_gradients: tuple[str, ...] = ()
        self._deferred = self._find_deferred_reductions()
        self.activations = ActivationPass(
            config.mesh,
            config.batch_axes,
            config.rules,
            config.constrain_activations,
            deferred=self._deferred,
        )

    def _find_deferred_reductions(self) -> DeferredReductions:
        """The axes along which gradients stay terms until all micro-batches have run."""
        config, count = self.config, self.config.accumulate
        if config.partial_axes:
            axes = tuple(axis for axis in config.partial_axes if config.mesh.shape[axis] > 1)
            return DeferredReductions(axes, are_workers=True, micro_batches=count)
        has_loop = (count > 1 or config.is_pipeline) and config.constrain_activations
        # A term is as large as the gradient, which zero=2 is meant to shard.
        if not has_loop or config.zero >= 2 or config.privacy is not None:
            return DeferredReductions()
        layout = StepLayout(jax.tree.leaves(self._specs), config.mesh, config.batch_axes)
        return DeferredReductions(layout.replica_axes, micro_batches=count)

    def make_gradient_fn(
        self, loss_fn: Callable[..., Any], weighting_axis: WorkerAxis | None = None
    ) -> WorkerGradientFn:
        """The function that differentiates ``loss_fn`` on all micro-batches of one worker.

        With ``term_axes``, each gradient has a leading dim of terms, one for each worker, and
        the metrics hold the terms of themselves and of the loss (``with_terms``).
        """
        gradients, mesh = self._make_accumulating_fn(loss_fn, weighting_axis), self.config.mesh
        axes = self._deferred.axes

        def with_later_sums(
            params: PyTree, state: PyTree, batch: PyTree, key: jax.Array, shared: SharedInputs
        ) -> GradientResult:
            def function(others: PyTree, batch: PyTree) -> GradientResult:
                return gradients(*others[:2], batch, *others[2:])

            others = params, state, key, shared
            if not self._deferred.are_workers:
                return call_with_deferred_reductions(function, others, batch, axes, mesh)
            if not axes:  # a single worker
                whole, *results = function(others, batch)
                return jax.tree.map(lambda x: x[None], whole), *results
            select = select_small_metrics if self.config.piggybacks_metrics else lambda _: {}
            found = call_for_partial_gradients(function, others, batch, axes, mesh, select)
            self.exact_gradients = tuple(x for x, flag in leaves_with_paths(found.is_exact) if flag)
            loss, metrics, state = found.others
            return found.partials, loss, with_partial_metrics(metrics, found.other_partials), state

        return with_later_sums if axes or self._deferred.are_workers else gradients

    def _make_accumulating_fn(
        self, loss_fn: Callable[..., Any], weighting_axis: WorkerAxis | None
    ) -> WorkerGradientFn:
        config, count = self.config, self.config.accumulate
        loss_fn = self.place_pipeline(loss_fn) if isinstance(loss_fn, StagedLoss) else loss_fn
        loss = DifferentiatedLoss(
            loss_fn, self.layout.join, config.loss_takes_state, weighting_axis
        )
        if count == 1 or not config.wants_whole_batch:
            return self._make_averaging_fn(loss, count)
        if not isinstance(loss_fn, StagedLoss):
            return functools.partial(self._accumulate_exactly, loss)
        if (in_rounds := loss_fn.in_rounds(count)) is None:
            return self._make_averaging_fn(loss, count)
        of_batch = self._make_averaging_fn(dataclasses.replace(loss, loss_fn=in_rounds), 1)
        return lambda params, model_state, parts, *others: of_batch(
            params, model_state, join_micro_batches(config, parts), *others
        )

    def _make_averaging_fn(self, loss: DifferentiatedLoss, count: int) -> WorkerGradientFn:
        """Gives each of ``count`` micro-batches a loss of its own."""
        constrained = functools.partial(self._check_and_constrain, loss, count)
        of_part = functools.partial(self.call_loss, constrained, use_workarounds=True)
        return of_part if count == 1 else functools.partial(average_micro_batches, of_part, count)

    def call_loss(
        self,
        gradients: Callable[..., GradientResult],
        params: PyTree,
        model_state: PyTree,
        batch: PyTree,
        key: jax.Array,
        shared: SharedInputs,
        *,
        mapped: tuple[str, ...] = (),
        use_workarounds: bool = False,
    ) -> GradientResult:
        """Calls a ``DifferentiatedLoss`` on one micro-batch, with the kind of axes that it needs.

        Only tracing shows whether a loss needs Explicit axes; ``mapped`` and ``guards`` are for
        ``call_explicit_loss``.
        """
        config, results = self.config, None
        if config.num_workers > 1:  # so that dropout differs between workers
            model_state = mix_into_keys(key, model_state)
        weights = LossWeights(unwrap_lookahead(params), shared.frozen, model_state)
        arguments = weights, batch, key, shared.scale
        try:
            if config.rules is None:
                results = gradients(*arguments)
            else:
                results = call_in_mesh(gradients, config.mesh, *arguments)
        except (ValueError, NotImplementedError) as error:
            if not Failure.NEEDS_EXPLICIT_AXES.matches(error):
                raise
        if results is None:
            self.needs_explicit = True
            results = call_explicit_loss(
                config, gradients, arguments, self._specs, mapped, use_workarounds
            )
        # An evaluated jaxpr returns its constants as Python numbers.
        return jax.tree.map(lambda x: x if isinstance(x, jax.Array) else jnp.asarray(x), results)

    def with_first_worker_keys(self, new: PyTree, old: PyTree, first_key: jax.Array) -> PyTree:
        """The workers' ``new`` model states, with the random keys of the first worker's.

        The mean of the states would send these to all. Each worker derives them from its ``old``
        ones, as :meth:`call_loss` does with ``first_key``, so the loss must not change them.
        """
        count, is_cut = (
            self.config.accumulate,
            self.split_report is not None and self.split_report.is_exact,
        )
        if count == 1 or is_cut:
            old = mix_into_keys(first_key, old)
        else:
            for number in range(count):
                old = mix_into_keys(jax.random.fold_in(first_key, number), old)
        return jax.tree.map(lambda x, first: first if is_key(x) else x, new, old)

    def _check_and_constrain(
        self,
        loss: DifferentiatedLoss,
        micro_batches: int,
        *arguments: PyTree,
        constrains: bool = True,
    ) -> GradientResult:
        """``loss(*arguments)``; the check of the objective and the constraints share one trace."""
        config = self.config
        if isinstance(config.loss_fn, StagedLoss) and not config.loss_fn.whole_batch:
            micro_batches *= config.loss_fn.micro_batches
        checks = self._checks_objective and config.num_workers * micro_batches > 1
        constrains = constrains and self.activations.is_needed()
        # A pipeline runs its stages in a shard_map of its own, and constrains them itself.
        if config.is_pipeline or not (checks or constrains):
            results, traced = loss(*arguments), None
        else:
            traced = trace_call(loss, *arguments)
        if checks:
            check_objective(config, self.layout, loss, arguments, traced, micro_batches)
            self._checks_objective = False
        if traced is None:
            return results
        if not constrains:
            return traced.rebuild(evaluate(traced.jaxpr, traced.inputs))
        dims = resolve_sample_dims("step", arguments[1], config.sample_dims)
        return self.activations.evaluate(traced, jax.tree.leaves(self._specs), dims)

    def _accumulate_exactly(
        self,
        loss: DifferentiatedLoss,
        params: PyTree,
        model_state: PyTree,
        micro_batches: PyTree,
        key: jax.Array,
        shared: SharedInputs,
    ) -> GradientResult:
        """Differentiates the loss of the whole batch, and cuts that trace into micro-batches."""
        config, count = self.config, self.config.accumulate
        batch = join_micro_batches(config, micro_batches)

        # The constraints and the guard come after the cut.
        def whole(
            weights: LossWeights, batch: PyTree, key: jax.Array, scale: Any
        ) -> GradientResult:
            params, frozen, model_state = weights
            return self.call_loss(
                loss, params, model_state, batch, key, SharedInputs(scale, frozen)
            )

        weights = LossWeights(unwrap_lookahead(params), shared.frozen, model_state)
        dims = resolve_sample_dims("step", batch, config.sample_dims)
        traced, cut = trace_and_split_gradients(
            whole, (weights, batch, key, shared.scale), dims, count
        )
        self.split_report = cut.report
        if not cut.report.is_exact and config.must_be_exact:
            raise InexactMicroBatchesError(count, cut.report.reason)
        if not cut.report.is_exact:
            with _explain_micro_batch_errors(count, cut.report.reason):
                return self._make_averaging_fn(loss, count)(
                    params, model_state, micro_batches, key, shared
                )
        if self._checks_objective and config.num_workers > 1:  # workers are still averaged
            checked = functools.partial(self._check_and_constrain, loss, 1, constrains=False)
            check = functools.partial(self.call_loss, checked)
            jax.eval_shape(check, params, model_state, batch, key, shared)
        return jax.tree.map(jnp.asarray, traced.rebuild(self._run_split(cut, traced.inputs)))

    def _run_split(self, cut: LossSplit, arguments: list[Any]) -> list[Any]:
        def through(activations: ActivationPass) -> ShardedCall:
            return lambda function, weights, samples, dims: activations.call(
                function, weights, samples, specs=jax.tree.leaves(self._specs), sample_dims=dims
            )

        # The step's traffic is compared with what the last trunk needs, and not the tail.
        once = through(copy.copy(self.activations))
        run = functools.partial(run_split_loss, cut, arguments, through(self.activations), once)
        return run() if self.config.rules is None else call_in_mesh(run, self.config.mesh)

    def place_pipeline(self, pipeline: StagedLoss) -> StagedLoss:
        """The pipeline with this step's layout, because it constrains its activations itself."""
        config, specs = self.config, self.layout.join(self._specs.params, self._specs.frozen)
        has_rules = config.rules is not None
        within = IntraStageLayout(
            specs, config.batch_axes, has_rules, config.constrain_activations, self._deferred.axes
        )
        return pipeline.placed(within)


@contextlib.contextmanager
def _explain_micro_batch_errors(count: int, reason: str) -> Iterator[None]:
    """Explains the error of a loss that has been traced for the whole batch, but not for a part."""
    try:
        yield
    except (TypeError, ValueError, AssertionError) as error:
        raise ValueError(
            f"step: each of the {count} micro-batches of accumulate= needs a loss of its own, "
            f"because {reason}; but the loss fails on so few samples: {describe_error(error)}. "
            "Leave out accumulate=, or take the loss's sizes from the shape of its batch."
        ) from error
