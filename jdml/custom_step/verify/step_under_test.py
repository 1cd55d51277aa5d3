"""Runs a step of ``jdml.jit`` for the verifier, and supplies its reference."""

import collections
import functools
from collections.abc import Callable
from typing import Any

import jax

from jdml._checks import abridged
from jdml.aggregate.description import recording_updates
from jdml.aggregate.mean_gradients import MeanGradientsSettings
from jdml.compiler.costs.compiled.program import count_device_bytes, measure_memory
from jdml.compiler.step_plan import StepPlan
from jdml.custom_step.analysis.used_gradients import find_ignored_paths
from jdml.custom_step.equation_paths import walk_paths
from jdml.custom_step.function import CustomFunction
from jdml.custom_step.options import CALLER
from jdml.custom_step.verify.outcomes import OutcomeNames
from jdml.custom_step.verify.reference import CustomStepReference, list_leaves
from jdml.custom_step.verify.tapped_function import TappedFunction
from jdml.custom_step.verify.taps import Taps, select
from jdml.sharding.mesh import WORKERS
from jdml.step.build.program import StepProgram
from jdml.step.build.quiet import without_warnings
from jdml.step.verify.exchange_errors import (
    ExchangeCheck,
    GradientKey,
    SentGradient,
    skipping_means,
)
from jdml.step.verify.layout import refers_to_devices
from jdml.step.verify.outcome import average_workers
from jdml.step.verify.step_under_test import (
    ComparisonTooLargeError,
    ReferenceInputs,
    StepRun,
    StepUnderTest,
)

PlanCall = Callable[[dict[int, Any]], tuple[StepProgram[CustomFunction], list[Any]]]
"""Returns the program and the placed leaves of a call, after replacing some leaves by index."""


class CustomStepUnderTest(StepUnderTest):
    """One call of a custom step; with a ``batch``, that replaces the user's."""

    def __init__(self, plan_call: PlanCall, batch: dict[int, Any] | None = None) -> None:
        self._plan_call = plan_call
        program, self._leaves = plan_call(batch or {})
        _ = program.traced  # The step gives its own warnings, which later traces omit.
        self._program = program
        self._function = program.function
        signature = self._function.signature
        self._analysis = analysis = signature.layout.analysis
        mesh = self._function.mesh
        equations = (path[-1] for path in walk_paths(analysis.trace.jaxpr))
        super().__init__(
            mesh=mesh,
            options=analysis.step.options,
            batch={index: self._leaves[index] for index in signature.batch_dims},
            sample_dims=signature.batch_dims,
            num_parts=analysis.step.options.num_parts if self._function.has_parts else 1,
            jaxpr=analysis.graph.jaxpr,
            jaxpr_arguments=list(signature.types),
            added_precision=analysis.step.options.precision,
            state_bytes=count_device_bytes(signature.abstract_leaves),
            num_state_copies=4,  # the user's, and what is alive during a probe
            num_workers=mesh.shape[WORKERS] if signature.workers else 1,
            has_worker_dim=signature.workers is not None,
            is_tied_to_mesh=refers_to_devices(analysis.trace.jaxpr.consts, equations),
        )

    def list_plans(self) -> list[StepPlan]:
        return [gradient.plan for gradient in self._function.gradients]

    def with_batch(self, batch: dict[int, Any]) -> StepUnderTest:
        user_mesh = self._function.signature.user_mesh
        return CustomStepUnderTest(self._plan_call, user_mesh.to_user(batch))

    def run(
        self, change_plan: Callable[[StepPlan], StepPlan], exchange: ExchangeCheck, limit: float
    ) -> StepRun:
        with without_warnings(), jax.set_mesh(None):
            function = TappedFunction(self._program, change_plan)
            copy = function.signature.copy
            inputs = self._leaves + (copy.make(self._leaves) if copy else [])
            lower = functools.partial(function.with_taps.lower, inputs)
            size = measure_memory(lower, self.mesh, limit, self.mesh.is_multi_process).peak_bytes
            if size > limit:
                raise ComparisonTooLargeError(size)
            results, taps = jax.block_until_ready(function.with_taps(inputs))
            names = OutcomeNames(function.signature, taps)
            notes = _describe_hidden_gradients(function)
            has_hidden_gradients = bool(notes)
            if self.num_workers > 1:
                notes += self._measure_methods(exchange, names, taps)
            elif select(taps, "sent"):
                self._measure_codec_option(exchange, names, taps)
            gradients = {name: taps[tap] for tap, name in names.gradients.items()}
            # With `codec=`, the reference must match the exact mean of what the workers have sent.
            for tap, exact in average_workers(select(taps, "sent")).items():
                taps[tap._replace(kind="gradient")] = exact
            outcome = names.make_outcome(results, taps)
        return StepRun(
            outcome,
            self._group_leaves()._replace(gradients=gradients),
            CustomStepReference(function, names),
            lambda inputs: names.name_old_values(list_leaves(inputs)),
            [gradient.task for gradient in function.gradients],
            not_compared=notes,
            has_hidden_gradients=has_hidden_gradients,
        )

    def _measure_codec_option(
        self, exchange: ExchangeCheck, names: OutcomeNames, taps: Taps
    ) -> None:
        """Compares the gradients that the step has received with those that it has sent."""
        sent = []
        received = {}
        for tap, name in names.gradients.items():
            stacked = taps.get(tap._replace(kind="sent"))
            sent.append(SentGradient(name, names.get_path(tap), stacked))
            if stacked is not None:
                received[name] = taps[tap]
        options = self._analysis.step.options
        settings = MeanGradientsSettings(options.codec, None, options.uncompressed)
        exchange.measure(CALLER, settings, sent, jax.random.key(0), received)

    def _measure_methods(
        self, exchange: ExchangeCheck, names: OutcomeNames, taps: Taps
    ) -> list[str]:
        """Measures the codec of each ``mean_gradients``, and returns what is not compared."""
        analysis = self._analysis
        signature = self._function.signature
        assert signature.workers is not None
        mesh = signature.layout.mesh.value if signature.sets_mesh else None
        key = jax.random.key(0)
        with skipping_means(key, has_workers=True) as (_, calls), recording_updates() as methods:
            analysis.step.trace(analysis.trace.jaxpr.in_avals, mesh, {WORKERS: self.num_workers})
        ignored = find_ignored_paths(analysis.trace.jaxpr)
        by_loss: dict[Any, dict[GradientKey, SentGradient]] = collections.defaultdict(dict)
        for tap, name in names.gradients.items():
            path = names.get_path(tap)
            shape = analysis.sites[tap.site].loss.jaxpr.in_avals[tap.position].shape
            spec = signature.workers.find_weight_spec(path, [taps[tap].shape[1:]])
            stacked = None if path in ignored else taps[tap]
            by_loss[tap.site, tap.call][path, shape] = SentGradient(name, path, stacked, spec)
        exchange.measure_means(calls, list(by_loss.values()), key)
        method_names = " and ".join(dict.fromkeys(method.name for method in methods))
        return [f"{method_names} itself, which both sides run"] if methods else []

    def _group_leaves(self) -> ReferenceInputs:
        weights: dict[int, Any] = {}
        others: dict[int, Any] = {}
        for index, leaf in enumerate(self._leaves):
            if index not in self.batch:
                group = weights if index in self._analysis.weights else others
                group[index] = leaf
        return ReferenceInputs(weights, self.batch, others, {}, {})


def _describe_hidden_gradients(function: TappedFunction) -> list[str]:
    """Returns notes on the gradients that are compared only through their effects."""
    analysis = function.signature.layout.analysis
    lines = [*analysis.plain_gradient_lines, *analysis.unplanned_lines]
    lines += [analysis.sites[site].line for site in sorted(function.untappable)]
    notes = []
    if lines:
        notes.append(f"the gradients at {abridged(lines, 3)}, except through their effects")
    if any(function.gradients[site].uses_codec for site in function.untappable):
        notes.append("what codec= does to these")
    return notes
