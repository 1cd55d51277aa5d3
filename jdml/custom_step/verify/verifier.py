"""Runs a step and its reference from the same arguments, and judges their differences.

A *probe* runs the reference with weights that differ in their last bits, to show how much of a
difference rounding explains. A *tap* is a gradient or a loss inside the step.
"""

import dataclasses
import functools
import math
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import ClosedJaxpr

from jdml._checks import abridged
from jdml.aggregate.description import METHOD_SCOPE
from jdml.custom_step.debugging import without_nan_checks
from jdml.custom_step.program import CustomProgram
from jdml.custom_step.verify.compression import CompressionCheck
from jdml.custom_step.verify.memory import (
    ComparisonTooLargeError,
    FittedReference,
    fit_reference,
)
from jdml.custom_step.verify.outcomes import OutcomeNames
from jdml.custom_step.verify.tapped_program import TappedProgram
from jdml.custom_step.verify.taps import Taps, select
from jdml.sharding.multihost.arrays import to_host
from jdml.sharding.platforms import platform
from jdml.step.verify.comparison import Comparison, Probe, Reruns, without_warnings
from jdml.step.verify.exact_matmuls import settle_with_exact_matmuls
from jdml.step.verify.exchange_errors import Gradients
from jdml.step.verify.harmful_errors import GradientProbes, drop_harmless_errors
from jdml.step.verify.memory import explaining_lack_of_memory
from jdml.step.verify.outcome import LOSS, StepOutcome
from jdml.step.verify.result import Verification
from jdml.step.verify.rounding import (
    FLOAT8_EPSILON,
    find_angle_weights,
    find_coarsest_epsilon,
    min_tolerance,
    perturb,
    rounds_only_by_default,
    suggest_higher_precision,
)
from jdml.tracing.walk import get_name_stack, is_float, rewrite_jaxpr


def verify_program(
    program: CustomProgram, leaves: list[Any], log: Callable[[str], None]
) -> Verification:
    """Verifies a program for placed leaves, and leaves them valid. All processes must call this.

    Raises:
      ValueError: the comparison does not fit in the memory of the devices.
      MemoryError: an allocation has failed nevertheless.
    """
    _ = program.traced  # The step gives its own warnings, which the traces below would repeat.
    with without_warnings(), without_nan_checks(), jax.set_mesh(None), explaining_lack_of_memory():
        tapped = TappedProgram(program)
        log("verify: compiling and running the step and your function")
        result = _Verifier(tapped, fit_reference(tapped, leaves), leaves).judge(log)
        if not _can_be_exact(program):
            return result
        compare_exactly = functools.partial(_compare_exactly, program, leaves, log)
        plans = [gradient.plan for gradient in program.gradients]
        return settle_with_exact_matmuls(result, compare_exactly, plans)


def _can_be_exact(program: CustomProgram) -> bool:
    """Checks whether JAX's highest default precision would leave only float32's rounding."""
    analysis = program.signature.layout.analysis
    if analysis.step.options.precision is not None:
        return False
    return rounds_only_by_default(_without_methods(analysis.graph.jaxpr), platform(program.mesh))


def _compare_exactly(
    program: CustomProgram, leaves: list[Any], log: Callable[[str], None]
) -> Verification | None:
    """Compares again, under JAX's highest default precision; None if that does not fit."""
    tapped = TappedProgram(program, has_exact_matmuls=True)
    log("verify: rounding leaves the answer open, so compiling both with exact float32 matmuls")
    try:
        fitted = fit_reference(tapped, leaves)
    except ComparisonTooLargeError:
        return None
    return _Verifier(tapped, fitted, leaves).judge(log)


def _without_methods(jaxpr: ClosedJaxpr) -> ClosedJaxpr:
    """Drops the equations of distributed methods, whose codecs round on purpose."""
    return rewrite_jaxpr(
        jaxpr, lambda equation: [] if METHOD_SCOPE in get_name_stack(equation) else [equation]
    )


class _Verifier:
    """Runs the step once, and then the reference as often as the verdict needs.

    Only the ``Comparison`` refers to the new states of both sides, so that it can free them.
    """

    def __init__(self, program: TappedProgram, fitted: FittedReference, leaves: list[Any]) -> None:
        self._program = program
        self._reference = fitted.reference
        self._layout = fitted.reference.layout
        self._room = fitted.room
        self._analysis = program.signature.layout.analysis
        # The platform whose rounding of matmuls is allowed for.
        self._backend = None if program.has_exact_matmuls else platform(program.mesh)
        actual = self._run_step(leaves)
        self._leaves = self._layout.place_leaves(leaves)
        expected = self._run_unchanged()
        before = self._names.name_old_values(self._leaves)
        is_updated = to_host(_flag_updated(before.weights, expected.weights))
        updated = {path: old for path, old in before.weights.items() if is_updated[path]}
        self._comparison = Comparison(actual, expected, before._replace(weights=updated))

    def _run_step(self, leaves: list[Any]) -> StepOutcome:
        """Returns the step's outcome in the reference's layout, and keeps what its taps show."""
        program = self._program
        layout = self._layout
        results, taps = jax.block_until_ready(program.with_taps(leaves))
        self._names = OutcomeNames(program.signature, taps)
        self._compression = CompressionCheck(program, self._names, taps)
        self._step_gradients = layout.place_taps(select(taps, "gradient"))
        compared = select(taps, "loss")
        # With `codec=`, the reference must match the exact mean of what the workers have sent.
        for tap, exact in _average_workers(select(taps, "sent")).items():
            compared[tap._replace(kind="gradient")] = exact
        return self._names.make_outcome(
            layout.place_results(results), self._step_gradients | layout.place_taps(compared)
        )

    def judge(self, log: Callable[[str], None]) -> Verification:
        """Returns the verdict, which is the same in all processes."""
        reruns = Reruns(self._run_unchanged, self._probe, self._room)
        result = self._comparison.judge(self._layout.name, min_tolerance(self._epsilon), reruns)
        compression = self._compression
        if compression.exchange.suspects:
            suspects = abridged(list(compression.exchange.suspects), 3)
            log(f"verify: running more steps, to see whether the codec harms {suspects}")
            probes = self._make_gradient_probes(self._comparison.expected, result.reference_loss)
            drop_harmless_errors(compression.exchange, probes)
        if not result:
            result = self._set_unstable_aside(result)
        notes = [*result.not_compared, *self._describe_hidden_gradients()]
        notes += self._layout.not_compared
        remedy = "verify a step without precision="
        if self._analysis.step.options.precision is None:
            remedy = suggest_higher_precision(self._analysis.graph.jaxpr, self._backend)
        return dataclasses.replace(
            result,
            not_compared=(*notes, *compression.not_compared),
            remedy=remedy,
            exchange_errors=compression.exchange.errors,
            uncompressed=tuple(compression.uncompressed),
            codec_remedy=compression.advise(),
        )

    def _run_unchanged(self) -> StepOutcome:
        return self._run_reference(self._leaves, self._step_gradients)

    def _run_reference(self, leaves: list[Any], replacements: Taps) -> StepOutcome:
        computed = jax.block_until_ready(self._reference.jitted(leaves, replacements))
        return self._names.make_outcome(*computed)

    @functools.cached_property
    def _epsilon(self) -> float:
        """The relative size of the step's rounding, without that of its methods' codecs."""
        precision = self._analysis.step.options.precision
        if precision == "float8":
            return FLOAT8_EPSILON
        if precision is not None:
            return float(jnp.finfo(precision).eps)
        return find_coarsest_epsilon(_without_methods(self._analysis.graph.jaxpr), self._backend)

    @functools.cached_property
    def _angle_weights(self) -> set[str]:
        return find_angle_weights(self._leaves, self._analysis.graph.jaxpr)

    def _probe(self, seed: int) -> Probe:
        weights = {index: self._leaves[index] for index in self._program.perturbed_leaves}
        leaves = self._replace_leaves(perturb(weights, self._epsilon, seed, self._angle_weights))
        outcome = self._run_reference(leaves, perturb(self._step_gradients, self._epsilon, seed))
        return Probe(outcome, self._names.name_old_values(leaves).weights)

    def _replace_leaves(self, changed: dict[int, Any]) -> list[Any]:
        return [changed.get(index, leaf) for index, leaf in enumerate(self._leaves)]

    def _make_gradient_probes(self, expected: StepOutcome, loss: float) -> GradientProbes:
        signature = self._program.signature
        taps = {name: tap for tap, name in self._names.gradients.items()}
        # With an offset for every suspect, all of them share one compiled program.
        no_offsets = {}
        for name in self._compression.exchange.suspects:
            no_offsets[taps[name]._replace(kind="offset")] = jnp.zeros_like(
                expected.gradients[name]
            )

        def read(outcome: StepOutcome) -> Gradients:
            return _average_workers(outcome.gradients) if signature.workers else outcome.gradients

        def with_batch(batch: dict[int, Any]) -> Gradients:
            return read(self._run_reference(self._replace_leaves(batch), self._step_gradients))

        def with_offset(name: str, offset: jax.Array) -> Gradients:
            tap = taps[name]._replace(kind="offset")
            zeros = no_offsets[tap]  # They have the worker dim, if there is one.
            offsets = no_offsets | {tap: jnp.broadcast_to(offset.astype(zeros.dtype), zeros.shape)}
            replacements = self._step_gradients | self._layout.place_taps(offsets)
            return read(self._run_reference(self._leaves, replacements))

        return GradientProbes(
            read(expected),
            loss,
            batch={index: self._leaves[index] for index in signature.batch_dims},
            sample_dims=signature.batch_dims,
            with_rounding=lambda seed: read(self._probe(seed).outcome),
            with_batch=with_batch,
            with_offset=with_offset,
        )

    def _describe_hidden_gradients(self) -> list[str]:
        """Returns notes on the gradients that are compared only through their effects."""
        analysis = self._analysis
        lines = [*analysis.plain_gradient_lines, *analysis.unplanned_lines]
        lines += [analysis.sites[site].line for site in sorted(self._program.untappable)]
        notes = []
        if lines:
            notes.append(f"the gradients at {abridged(lines, 3)}, except through their effects")
        if any(self._program.gradients[site].uses_codec for site in self._program.untappable):
            notes.append("what codec= does to these")
        return notes

    def _set_unstable_aside(self, result: Verification) -> Verification:
        """Leaves out the arrays that rounding decides, if others can decide the verdict.

        An accuracy jumps if rounding changes an argmax. So does Adam's update of a gradient near
        zero, unless the reference has continued with the step's gradient.
        """
        smooth, discrete = self._names.split_by_smoothness()
        undecided = list(result.undecided)
        tolerances = dict(result.tolerances)
        # `precision=` rounds logits to exact ties, which no probe of the reference reproduces.
        if self._analysis.step.options.precision is not None:
            for name in filter(discrete.__contains__, result.others_differing):
                undecided.append(name)
                tolerances[name] = math.inf
        result = dataclasses.replace(result, undecided=tuple(undecided), tolerances=tolerances)
        may_jump = set(discrete)
        if self._describe_hidden_gradients():
            weights = self._names.name_old_values(self._leaves).weights
            updates = StepOutcome(None, {}, {}, {}, weights).by_name()
            may_jump |= updates.keys() - {LOSS}
        unstable = [name for name in undecided if name in may_jump]
        has_other_evidence = result.errors or smooth - may_jump
        if not (unstable and has_other_evidence):
            return result
        note = f"{abridged(unstable, 4)}, which rounding can change abruptly"
        return dataclasses.replace(
            result,
            undecided=tuple(name for name in undecided if name not in unstable),
            not_compared=(*result.not_compared, note),
        )


@jax.jit
def _flag_updated(old: dict[str, Any], new: dict[str, Any]) -> dict[str, Any]:
    """Checks for each weight that its new value is no closer to zero than to the old one.

    Errors count relative to the change. A step that returns its gradients seems to return new
    weights, and that large change would hide their errors.
    """
    flags: dict[str, Any] = dict.fromkeys(old, True)
    for path, weight in old.items():
        if is_float(weight):
            value = new[path].astype(weight.dtype)
            flags[path] = jnp.abs(value - weight).mean() <= jnp.abs(value).mean()
    return flags


def _average_workers(arrays: dict[Any, jax.Array]) -> dict[Any, jax.Array]:
    return jax.block_until_ready(_mean_over_dim_0(arrays))


@jax.jit
def _mean_over_dim_0(arrays: dict[Any, jax.Array]) -> dict[Any, jax.Array]:
    return {key: array.mean(0) for key, array in arrays.items()}
