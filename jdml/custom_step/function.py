"""The code of a ``jdml.jit`` step, for a layout and a memory policy (micro-batches, remat, chunks).

The step is traced again, unless the planner's trace is valid on the mesh. Before the compiler's
step passes run, its losses get their final form: code around a loss, such as a teacher, moves into
it, layers that cannot move get ``precision``, and gradient calls without a plan become JAX's
gradients.

The pass ``gradient_calls`` calls back into this module. It treats the code outside of the remaining
calls as a function without gradients, and then replaces each call with its ``PlannedGradient``.

With ``workers=``, the workers' copies of the state are *stacked* along the worker dim.
"""

import functools
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import Jaxpr
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

from jdml.compiler.drivers.activations import ActivationSharder
from jdml.compiler.drivers.forward import ForwardPasses, run_in_micro_batches
from jdml.compiler.loss_passes.attention.report import AttentionReport
from jdml.compiler.passes import StepSettings, run_step_passes
from jdml.compiler.planning.attention import MIN_LENGTH
from jdml.compiler.planning.positions import shards_positions
from jdml.compiler.step_passes.overlap.barriers import OverlapSettings, can_overlap
from jdml.compiler.step_passes.overlap.scans import can_overlap_scans
from jdml.compiler.step_plan import FusedAttention, MemoryPolicy
from jdml.compiler.xla_options import CompilerOptions
from jdml.custom_step.analysis.sites import LossSite
from jdml.custom_step.analysis.used_gradients import find_exchanged_paths, find_used_gradients
from jdml.custom_step.debugging import check_ordered_effects, with_manual_callbacks
from jdml.custom_step.gradient_call import (
    FlatFunction,
    TracedLoss,
    find_gradient_calls,
    replace_gradient_calls,
)
from jdml.custom_step.loss_parts import trace_with_parts
from jdml.custom_step.optimizer_matrices import get_matrix_settings
from jdml.custom_step.options import CALLER
from jdml.custom_step.outer_code.float8 import Float8Alignment
from jdml.custom_step.outer_code.inner_batch import cut_at_inner_batch
from jdml.custom_step.outer_code.precision import cast_outer_layers
from jdml.custom_step.planned_gradient import PlannedGradient
from jdml.custom_step.reading.copy import WeightCopy, list_new_results, separate_weight_work
from jdml.custom_step.signature import ProgramSignature
from jdml.custom_step.workers.draws import with_independent_draws
from jdml.custom_step.workers.method_wires import connect_methods
from jdml.sharding.batches.results import without_uneven_shards
from jdml.sharding.mesh import SEQ, WORKERS
from jdml.sharding.rules import list_spec_axes
from jdml.sharding.trees.divisibility import count_shards
from jdml.step.build.gradients.config import get_step_axes
from jdml.step.build.gradients.loss_gradient import LossGradient
from jdml.step.layout.offload import send_to_host
from jdml.tracing.call import trace_call
from jdml.tracing.interpret import evaluate
from jdml.tracing.walk import get_shape


class CustomFunction:
    """The user's step as a function of :meth:`ProgramSignature.group_leaves`.

    Attributes:
      gradients: The planned gradient of each loss, in the order of the layout.
      outer_passes: Rewrites the code outside of these losses.
    """

    def __init__(
        self, signature: ProgramSignature, policy: MemoryPolicy, xla_options: CompilerOptions
    ) -> None:
        self.signature = signature
        self.mesh = signature.mesh.value
        self._analysis = signature.layout.analysis
        self._options = self._analysis.step.options
        self.policy = policy
        self.xla_options = xla_options
        overlaps_scans = can_overlap_scans(xla_options.given)
        self.gradients: list[PlannedGradient] = []
        for loss in signature.layout.losses:
            plan = loss.plan.with_policy(policy)
            self.gradients.append(PlannedGradient(loss.task, plan, self.mesh, overlaps_scans))
        _, self._batch_axes = get_step_axes(self.mesh, bool(signature.workers))
        self._outer_activations = self._make_outer_sharder()
        # In a training step, `cast_outer_layers` casts the layers, but not the optimizer.
        has_precision = self._analysis.is_training or signature.copy is not None
        fusion = self._choose_outer_fusion()
        self.outer_passes = ForwardPasses(
            self._options.precision, fusion, self.mesh, not self._has_rules_for_seq, has_precision
        )

    def _make_outer_sharder(self) -> ActivationSharder:
        analysis = self._analysis
        options = self._options
        if not analysis.step.is_planned:
            # Plain data parallelism has no conflict between the axes of weights and of activations.
            specs = map(self.signature.layout.specs.__getitem__, self._list_outer_weights())
            weight_axes = {axis for spec in specs for axis in list_spec_axes(spec)}
            return ActivationSharder(
                self.mesh,
                analysis.step.get_batch_axes(self.mesh),
                options.rules,
                options.constrain_activations,
                only_if_needed=count_shards(weight_axes, self.mesh) == 1,
            )
        # Sharding the reshapes of a single example would only add collectives to a decoding step.
        is_single = analysis.batch_size == 1 and analysis.inner_batch_size == 1
        axes = () if self.signature.copy and is_single else self._batch_axes
        return ActivationSharder(self.mesh, axes, options.rules)

    def _list_outer_weights(self) -> list[int]:
        """Returns the leaves that the passes take for weights; ``jit_step`` gives all state."""
        analysis = self._analysis
        if analysis.step.is_planned:
            return sorted(analysis.weights)
        return [index for index in range(len(analysis.leaves)) if index not in analysis.batch_dims]

    def __call__(self, donated: list[Any], retained: list[Any]) -> list[Any]:
        """Returns the results in ``signature.result_shardings``, as a list."""
        signature = self.signature
        shardings = signature.result_shardings
        leaves = signature.fetch_from_host(signature.ungroup_leaves(donated, retained))
        if signature.workers:
            results = signature.workers.run(self._compute_results, leaves, list(shardings))
        else:
            results = self._compute_results(leaves)
            unpinned = {index: results[index] for index in shardings if not shardings[index]}
            results |= without_uneven_shards(unpinned, self.mesh, self._list_batch_sizes())
        return send_to_host([results[index] for index in shardings], list(shardings.values()))

    @property
    def loss_gradients(self) -> list[LossGradient]:
        """The gradients of the losses, beginning with the one that has the most activations."""
        gradients = sorted(self.gradients, key=lambda x: -x.task.site.activation_bytes)
        return [gradient.loss_gradient for gradient in gradients]

    def check_traffic(self, compile: Callable[[], jax.stages.Compiled]) -> bool:
        """Reports excessive communication; returns True if a complete check has found none."""
        # Compare the bytes sent with a lower bound, which is known only if a single sharding pass
        # has seen each matmul exactly once.
        if not self._analysis.step.is_planned:
            return self._outer_activations.check(compile)
        if not self.gradients:
            # A short last batch is not sharded, and after a loop the pass has seen only the end.
            num_shards = count_shards(self._batch_axes, self.mesh)
            is_short = self._analysis.batch_dims and self._analysis.batch_size % num_shards
            if self.policy.accumulate == 1 and not is_short:
                return self._outer_activations.check(compile)
        elif len(self._analysis.calls) == 1 and not self._analysis.outer_contractions:
            (gradient,) = self.gradients
            if not gradient.task.site.is_in_loop:
                loss = gradient.loss_gradient
                return loss.activations.check(compile, micro_batches=loss.config.accumulate)
        return False

    @property
    def _can_overlap(self) -> bool:
        """Whether the gradients' all-reduces can run during the backward pass."""
        if any(gradient.plan.stages.value for gradient in self.gradients):
            return False  # A pipeline sums its gradients after its loop.
        if self._options.precision == "float16":  # An overflow in any gradient discards them all.
            return False
        num_replicas = self.mesh.shape.get(WORKERS, 1)
        return can_overlap(num_replicas, self.policy.accumulate, self.xla_options.passed)

    @property
    def has_parts(self) -> bool:
        """Whether micro-batches have separate losses, which the planner's trace lacks."""
        return self._options.loss_per_part and bool(self.gradients)

    def trace_step(self, leaves: list[Any]) -> Jaxpr:
        """Traces the user's step again, and checks that the plan still describes it."""
        mesh = self.mesh if self.signature.sets_mesh else None

        def trace(leaves: Sequence[Any]) -> Jaxpr:
            return self._analysis.step.trace(leaves, mesh).jaxpr

        jaxpr = trace_with_parts(trace, leaves, self._analysis) if self.has_parts else trace(leaves)
        if _list_planned_shapes(jaxpr) != _list_planned_shapes(self._analysis.trace.jaxpr):
            raise ValueError(
                f"{CALLER}: two traces of the step have different losses or results. Let its "
                "Python code depend only on its arguments, and pass settings that change as "
                "static ones."
            )
        return jaxpr

    def _compute_results(self, leaves: list[Any]) -> dict[int, Any]:
        """Traces and evaluates the step, or that of one worker, whose optimizer communicates."""
        if not self.signature.workers:
            if self.has_parts:
                return self._run(self.trace_step(leaves), leaves)
            assert self.signature.traces is not None
            own_leaves = leaves[: len(self.signature.types)]
            return self._run(self.signature.traces.get(own_leaves, self.trace_step), leaves)
        with connect_methods(self.signature.workers, leaves):  # Gives it specs and a random key.
            jaxpr = self.trace_step(leaves)
        jaxpr = with_independent_draws(jaxpr, self._analysis)
        overlap = None
        if self._can_overlap and find_exchanged_paths(jaxpr):
            has_fsdp = self.mesh.shape.get("fsdp", 1) > 1
            overlap = OverlapSettings(has_collectives=True, delays_small_gradients=has_fsdp)
        return self._run(jaxpr, leaves, overlap)

    def _run(
        self, jaxpr: Jaxpr, leaves: list[Any], overlap: OverlapSettings | None = None
    ) -> dict[int, Any]:
        """Evaluates the step with all passes, and returns its results by index."""
        if not self._analysis.step.is_planned:
            return dict(enumerate(self._evaluate_outside_losses(jaxpr, leaves)))
        check_ordered_effects(jaxpr, self.mesh.size)
        if self.signature.copy:
            return self._run_on_copy(self.signature.copy, jaxpr, leaves)
        # Move code into the losses as planned, and give the remaining layers the same precision.
        jaxpr, sites = self.signature.layout.merged.apply(jaxpr)
        aligned = Float8Alignment(cast_outer_layers(jaxpr, self._analysis), self._analysis, sites)
        jaxpr = aligned.step
        replacements = self._plan_gradient_calls(jaxpr, aligned.sites)

        def differentiate_unplanned(loss: TracedLoss) -> FlatFunction | None:
            return None if loss in replacements else loss.differentiate

        jaxpr = replace_gradient_calls(jaxpr, differentiate_unplanned)
        matrices = get_matrix_settings(jaxpr, self.signature.layout, self.mesh, replacements)

        def expand_gradient_calls(step: Callable[..., list[Any]]) -> Callable[..., dict[int, Any]]:
            # Tracing is slow, and only the pass for matrices has changed the step so far.
            current = jax.make_jaxpr(step)(jaxpr.in_avals) if matrices else jaxpr
            return functools.partial(self._evaluate_with_gradients, current, replacements)

        settings = StepSettings(
            matrices=matrices, expand_gradient_calls=expand_gradient_calls, overlap=overlap
        )
        return run_step_passes(functools.partial(evaluate, jaxpr), settings)(leaves)

    def _run_on_copy(self, copy: WeightCopy, jaxpr: Jaxpr, inputs: list[Any]) -> dict[int, Any]:
        """Evaluates a step without gradients on its prepared arrays, in place of its weights."""
        analysis = self._analysis
        leaves = inputs[: len(self.signature.types)]
        work = copy.work
        if jaxpr is not analysis.trace.jaxpr:
            work = separate_weight_work(jaxpr, analysis, copy.resting)
        if work.signature == copy.work.signature:
            prepared = copy.select_prepared(leaves, inputs[len(leaves) :])
            specs = [abstract.sharding.spec for abstract in copy.prepared]
            finish = work.finish
        else:  # JAX's settings have changed the trace, so the step reads the weights themselves.
            specs = [self.signature.layout.specs[index] for index in copy.resting]
            shardings = [NamedSharding(self.mesh, spec) for spec in specs]
            prepared = jax.lax.with_sharding_constraint(
                [leaves[i] for i in copy.resting], shardings
            )

            def finish(prepared: Sequence[Any], others: dict[int, Any]) -> list[Any]:
                weights = dict(zip(copy.resting, prepared, strict=True))
                return work.finish(work.prepare(weights), others)

        others = {index: leaf for index, leaf in enumerate(leaves) if index not in copy.resting}
        batch = {index: others.pop(index) for index in sorted(analysis.batch_dims)}
        computed = self._run_forward(
            lambda weights, batch, others: finish(weights, batch | others),
            (prepared, batch, others),
            specs,
        )
        results = {result: leaves[index] for result, index in analysis.forwarded.items()}
        results.update(zip(list_new_results(analysis, copy.resting), computed, strict=True))
        return {index: results[index] for index in self.signature.result_shardings}

    def _evaluate_with_gradients(
        self, jaxpr: Jaxpr, replacements: dict[TracedLoss, FlatFunction], leaves: list[Any]
    ) -> dict[int, Any]:
        traced = trace_call(functools.partial(self._evaluate_outside_losses, jaxpr), leaves)
        jaxpr = replace_gradient_calls(traced.jaxpr, replacements.get)
        if self.signature.workers:
            jaxpr = with_manual_callbacks(jaxpr, self.mesh)
        results = traced.rebuild(evaluate(jaxpr, traced.inputs))
        return {index: results[index] for index in self.signature.result_shardings}

    def _plan_gradient_calls(
        self, jaxpr: Jaxpr, sites: dict[TracedLoss, LossSite]
    ) -> dict[TracedLoss, FlatFunction]:
        """Returns the replacement for each loss in a new trace that has a plan."""
        if not self.gradients:
            return {}
        by_site = {gradient.task.site: gradient for gradient in self.gradients}
        used = find_used_gradients(jaxpr)
        # Workers exchange their gradients after the call, so their whole step gets the barriers.
        overlaps = self._can_overlap and not self.signature.workers
        replacements: dict[TracedLoss, FlatFunction] = {}
        for loss, site in sites.items():
            replacements[loss] = functools.partial(
                by_site[site], loss=loss, used=used[loss], overlaps=overlaps
            )
        return replacements

    def _evaluate_outside_losses(self, jaxpr: Jaxpr, leaves: list[Any]) -> list[Any]:
        """Evaluates the step with the passes for the code outside of its planned losses."""
        analysis = self._analysis
        # The passes take the weights as the first argument, and the batch as the second.
        others = dict(enumerate(leaves))
        weights = {index: others.pop(index) for index in self._list_outer_weights()}
        batch = {index: others.pop(index) for index in sorted(analysis.batch_dims)}
        specs = [self.signature.layout.specs[index] for index in weights]
        if self.signature.splits_inner_batch:
            preparation, jaxpr = cut_at_inner_batch(jaxpr, analysis)
            dims = [analysis.batch_dims[index] for index in batch]
            inner_batch = self._outer_activations.call(
                _take_groups(preparation), weights, batch, others, specs=specs, sample_dims=dims
            )
            others |= batch
            batch = dict(enumerate(inner_batch, start=len(leaves)))
        return self._run_forward(_take_groups(jaxpr), (weights, batch, others), specs)

    def _run_forward(
        self, step: FlatFunction, arguments: tuple[Any, dict[int, Any], Any], specs: Sequence[P]
    ) -> list[Any]:
        """Calls ``step(weights, batch, others)`` with the passes for code without a gradient."""
        analysis = self._analysis
        weights, batch, others = arguments
        policy = self.policy
        if analysis.is_training:  # The micro-batches and the chunks are for the losses.
            policy = MemoryPolicy(stores_scores=policy.stores_scores)
        has_layers = analysis.outer_contractions and not analysis.plain_gradient_lines
        if has_layers and analysis.step.is_planned:
            step = self.outer_passes.apply(step, policy)
        if policy.accumulate > 1 and not batch:
            # For a step that draws its examples, this unused array tells their number.
            batch = {len(analysis.leaves): jnp.zeros(self.signature.forward_batch_size, bool)}
        return run_in_micro_batches(
            step,
            (weights, batch, others),
            policy.accumulate,
            self._outer_activations,
            specs,
            sample_dims=[analysis.batch_dims.get(index, 0) for index in batch],
        )

    def _list_batch_sizes(self) -> list[int]:
        analysis = self._analysis
        return [analysis.batch_size, *(site.batch_size for site in analysis.sites)]

    def _choose_outer_fusion(self) -> FusedAttention:
        if not self._options.fuse_attention:
            return FusedAttention(None, AttentionReport())
        # The user's rules can shard the sequence only of fused attention, however short.
        min_length = 0 if self._has_rules_for_seq else MIN_LENGTH
        return FusedAttention(min_length, AttentionReport())

    @property
    def _has_rules_for_seq(self) -> bool:
        return self.mesh.shape.get(SEQ, 1) > 1 and not shards_positions(self._options, self.mesh)


def _take_groups(jaxpr: Jaxpr) -> FlatFunction:
    """Returns a function that takes the jaxpr's arguments in three dicts, by their index."""

    def step(weights: dict[int, Any], batch: dict[int, Any], others: dict[int, Any]) -> list[Any]:
        by_index = weights | batch | others
        return evaluate(jaxpr, [by_index[index] for index in range(len(jaxpr.in_avals))])

    return step


def _list_planned_shapes(step: Jaxpr) -> list[list[tuple[int, ...]]]:
    """Returns the shapes of each gradient call's operands, and then of the step's results."""
    groups = [call.invars for call in find_gradient_calls(step)]
    groups.append(step.jaxpr.outvars)
    return [list(map(get_shape, variables)) for variables in groups]
