"""Calls the loss on one worker: with its rules, its kind of mesh axes, and constraints."""

import contextlib
import copy
import functools
from collections.abc import Callable, Iterator
from typing import Any

import jax
import jax.numpy as jnp
import optax
from jax.sharding import PartitionSpec

from jdml._typing import PyTree
from jdml.partition.batches.cut import Cut, CutReport
from jdml.partition.batches.loops import Call, run_cut
from jdml.partition.pipeline.staged import StagedLoss
from jdml.partition.pipeline.within import WithinStages
from jdml.runtime.messages import describe_error
from jdml.sharding import use_rules
from jdml.sharding.auto.step import ActivationPass
from jdml.sharding.constrain import call_in_mesh
from jdml.sharding.explicit import batch_specs, call_as_written, with_explicit_axes
from jdml.sharding.fit import axes_of
from jdml.sharding.guard.rewrite import call_guarded
from jdml.sharding.samples import resolve_sample_dims, sample_spec
from jdml.train.step.config import StepConfig
from jdml.train.step.frozen import seen_by_loss
from jdml.train.step.layout import StateLayout
from jdml.train.step.loss.batch import join_micro_batches
from jdml.train.step.loss.explicit_loss import call_on_worker
from jdml.train.step.loss.gradients import Gradients, Shared, gradients_of
from jdml.train.step.loss.objective import call_and_check
from jdml.train.step.loss.whole_batch import cut_gradients
from jdml.train.step.validate import Axis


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
    """

    def __init__(self, config: StepConfig, layout: StateLayout) -> None:
        self.config = config
        self.layout = layout
        self.needs_explicit = False
        self.cut: CutReport | None = None
        self._checks_objective = not config.loss_per_part
        self.activations = ActivationPass(
            config.mesh, config.batch_axes, config.rules, config.constrain_activations
        )

    def gradients(
        self, loss_fn: Callable[..., Any], weigh_over: Axis | None = None
    ) -> Callable[..., Gradients]:
        """The function that differentiates ``loss_fn`` on one worker; see ``gradients_of``."""
        config = self.config
        loss_fn = self.placed(loss_fn) if isinstance(loss_fn, StagedLoss) else loss_fn
        gradients = functools.partial(
            gradients_of,
            join=self.layout.join,
            has_model_state=config.model_state is not None,
            own_keys=config.num_workers > 1,
            weigh_over=weigh_over,
        )

        def averaging(loss_fn: Callable[..., Any], accumulate: int) -> Callable[..., Gradients]:
            def call(differentiate: Callable[..., Gradients], *args: PyTree) -> Gradients:
                checked = self._checked(differentiate, accumulate)
                return self.call_loss(self.with_constraints(checked), *args)

            return gradients(loss_fn, accumulate, call=call)

        averaged = averaging(loss_fn, config.accumulate)
        if config.accumulate == 1 or not config.wants_whole_batch:
            return averaged
        if isinstance(loss_fn, StagedLoss):
            if (in_rounds := loss_fn.in_rounds(config.accumulate)) is None:
                return averaged
            return lambda params, model_state, parts, *others: averaging(in_rounds, 1)(
                params, model_state, join_micro_batches(config, parts), *others
            )
        # The guard comes after the cut, with the constraints.
        whole = gradients(loss_fn, 1, call=functools.partial(self.call_loss, guards=False))

        def exact(params: PyTree, model_state: PyTree, parts: PyTree, *others: Any) -> Gradients:
            batch = join_micro_batches(config, parts)
            dims = resolve_sample_dims("step", batch, config.sample_dims)
            arguments = (seen_by_loss(params), model_state, batch, *others)
            traced, cut = cut_gradients(whole, arguments, dims, config.accumulate)
            self.cut = cut.report
            if not cut.report.is_exact and config.must_be_exact:
                raise InexactMicroBatchesError(config.accumulate, cut.report.reason)
            if not cut.report.is_exact:
                with _micro_batch_explained(config.accumulate, cut.report.reason):
                    return averaged(params, model_state, parts, *others)
            if self._checks_objective and config.num_workers > 1:  # workers are still averaged

                def check(differentiate: Callable[..., Gradients], *args: PyTree) -> Gradients:
                    return self.call_loss(self._checked(differentiate, 1), *args, guards=False)

                jax.eval_shape(gradients(loss_fn, 1, call=check), *arguments)
            return jax.tree.map(jnp.asarray, traced.rebuild(self._run_cut(cut, traced.inputs)))

        return exact

    def _run_cut(self, cut: Cut, arguments: list[Any]) -> list[Any]:
        config, layout = self.config, self.layout
        specs = (seen_by_loss(layout.param_specs), layout.model_state_specs, layout.frozen_specs)

        def through(activations: ActivationPass) -> Call:
            return lambda function, weights, samples, dims: activations.call(
                function, weights, samples, specs=jax.tree.leaves(specs), sample_dims=dims
            )

        # The step's traffic is compared with what the last trunk needs, and not the tail.
        once = through(copy.copy(self.activations))
        run = functools.partial(run_cut, cut, arguments, through(self.activations), once)
        return run() if config.rules is None else call_in_mesh(run, config.mesh)

    def placed(self, pipeline: StagedLoss) -> StagedLoss:
        """The pipeline with this step's layout, because it constrains its activations itself."""
        config, layout = self.config, self.layout
        specs = layout.join(seen_by_loss(layout.param_specs), layout.frozen_specs)
        has_rules = config.rules is not None
        within = WithinStages(specs, config.batch_axes, has_rules, config.constrain_activations)
        return pipeline.placed(within)

    def _checked(
        self, gradients: Callable[..., Gradients], micro_batches: int
    ) -> Callable[..., Gradients]:
        """``gradients``, whose first trace warns if the parts of the batch change the objective."""
        if isinstance(pipeline := self.config.loss_fn, StagedLoss) and not pipeline.whole_batch:
            micro_batches *= pipeline.micro_batches

        def checked(
            params: PyTree, model_state: PyTree, batch: PyTree, key: jax.Array, shared: Shared
        ) -> Gradients:
            if not self._checks_objective or self.config.num_workers * micro_batches == 1:
                return gradients(params, model_state, batch, key, shared)

            def of_weights(weights: PyTree, batch: PyTree) -> Gradients:
                params, frozen = weights
                return gradients(params, model_state, batch, key, shared._replace(frozen=frozen))

            results = call_and_check(
                self.config,
                self.layout,
                of_weights,
                (params, shared.frozen),
                batch,
                model_state,
                micro_batches,
            )
            self._checks_objective = False
            return results

        return checked

    def with_constraints(
        self, gradients: Callable[..., Gradients], batch_position: int | None = None
    ) -> Callable[..., Gradients]:
        """``gradients`` of one worker, with its activations constrained (``sharding.auto``).

        ``batch_position`` is the dim of the samples in all leaves, in place of ``sample_dims``.
        """
        return self._through(self.activations.call, gradients, batch_position)

    def _through(
        self,
        call: Callable[..., Gradients],
        gradients: Callable[..., Gradients],
        batch_position: int | None = None,
    ) -> Callable[..., Gradients]:
        """``gradients`` by way of a pass whose ``call`` is like that of ``ActivationPass``."""
        config, layout = self.config, self.layout
        if config.is_pipeline:  # its stages run in a shard_map of its own
            return gradients

        def rewritten(
            params: PyTree, model_state: PyTree, batch: PyTree, key: jax.Array, shared: Shared
        ) -> Gradients:
            def of_weights(weights: PyTree, batch: PyTree) -> Gradients:
                params, model_state, frozen = weights
                return gradients(params, model_state, batch, key, shared._replace(frozen=frozen))

            # A private step gets both parts of a LookaheadParams, and the others only the fast one.
            is_whole = isinstance(params, optax.LookaheadParams)
            specs = layout.param_specs if is_whole else seen_by_loss(layout.param_specs)
            dims = config.sample_dims if batch_position is None else batch_position
            return call(
                of_weights,
                (params, model_state, shared.frozen),
                batch,
                specs=jax.tree.leaves((specs, layout.model_state_specs, layout.frozen_specs)),
                sample_dims=resolve_sample_dims("step", batch, dims),
            )

        return rewritten

    def call_loss(
        self,
        differentiate: Callable[..., Gradients],
        *args: PyTree,
        mapped: tuple[str, ...] = (),
        guards: bool = True,
    ) -> Gradients:
        """The ``call`` of ``gradients_of``; ``mapped`` is as in :meth:`rules_context`."""
        config, layout = self.config, self.layout

        def on_explicit_axes() -> Gradients:
            if config.in_backward is not None:
                raise ValueError(
                    "make_step: the loss needs Explicit axes, which do not work with in_backward. "
                    "Put the exchange first in the chain: optax.chain(mean_gradients(...), tx)."
                )
            self.needs_explicit = True
            whole = jax.tree.map(lambda _: PartitionSpec(), args)
            _, _, batch, key, shared = whole
            stored = seen_by_loss(layout.param_specs), layout.model_state_specs
            shared = shared._replace(frozen=layout.frozen_specs)
            treedef: Any = jax.tree.structure(batch)
            dims = resolve_sample_dims("step", args[2], config.sample_dims)
            layouts = [
                (*stored, treedef.unflatten(sample_spec(dim, *spec) for dim in dims), key, shared)
                for spec in batch_specs(config.dividing_axes)
            ]
            hidden = frozenset((*axes_of(config.workers), *mapped))
            mesh = with_explicit_axes(config.given_mesh)

            def on_worker(*args: PyTree) -> Gradients:
                # Without any layout, nothing is ambiguous in a loss with only Explicit constants.
                return call_on_worker(differentiate, args, [*layouts, whole], mesh, hidden)

            if config.privacy is not None or not guards:  # a private step guards all rows at once
                return on_worker(*args)
            guard = functools.partial(call_guarded, mesh=config.mesh, batch_axes=config.batch_axes)
            return self._through(guard, on_worker)(*args)

        def on_auto_axes() -> Gradients:
            if config.rules is None:
                return differentiate(*args)
            return call_in_mesh(differentiate, config.mesh, *args)

        return call_as_written(on_auto_axes, on_explicit_axes)

    def rules_context(
        self, mapped: tuple[str, ...] = ()
    ) -> contextlib.AbstractContextManager[None]:
        """The rules for ``constrain`` in the loss, without the workers' and other mapped axes."""
        if self.config.rules is None:
            return contextlib.nullcontext()
        return use_rules(
            self.config.mesh, self.config.rules, hide=(*axes_of(self.config.workers), *mapped)
        )


@contextlib.contextmanager
def _micro_batch_explained(count: int, reason: str) -> Iterator[None]:
    """Explains the error of a loss that has been traced for the whole batch, but not for a part."""
    try:
        yield
    except (TypeError, ValueError, AssertionError) as error:
        raise ValueError(
            f"step: each of the {count} micro-batches of accumulate= needs a loss of its own, "
            f"because {reason}; but the loss fails on so few samples: {describe_error(error)}. "
            "Leave out accumulate=, or take the loss's sizes from the shape of its batch."
        ) from error
