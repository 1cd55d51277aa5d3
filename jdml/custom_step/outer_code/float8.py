"""Gives all calls of a network in a step the same fp8 layers.

Otherwise calls with equal weights, such as PPO's policy and old policy, would round differently.

``precision="float8"`` chooses the layers of each loss separately. These are the *originals*, and
other calls of the same layers are their *copies*. A copy outside of the losses gets the precision
of its original. If a copy still is not in fp8, its original returns to 16 bits.
"""

import dataclasses
from collections.abc import Sequence

from jax.extend.core import Jaxpr, JaxprEqn

from jdml._checks import abridged
from jdml.compiler.analysis.weight_sources import WeightSources, label_weights
from jdml.compiler.float8_dot import is_float8_dot
from jdml.compiler.loss_passes.float8 import Layer, find_layers, locate_contractions, revert_float8
from jdml.compiler.loss_passes.float8_copies import (
    Copy,
    find_copies,
    find_copies_in_loss,
    find_mismatches,
)
from jdml.compiler.loss_passes.precision import apply_precision, round_copies
from jdml.custom_step.analysis.roles import StepAnalysis
from jdml.custom_step.analysis.sites import LossSite
from jdml.custom_step.equation_paths import walk_paths
from jdml.custom_step.gradient_call import TracedLoss, gradient_p, replace_losses
from jdml.custom_step.options import CALLER
from jdml.custom_step.outer_code.examples import ExampleFlow
from jdml.tracing.dataflow import NO_LABELS, Labels, propagate_labels
from jdml.tracing.primitives import is_contraction
from jdml.tracing.walk import find_caller_of_jax

Sites = dict[TracedLoss, LossSite]
"""For each planned loss in a trace, which of its operands are weights and which are examples."""


class Float8Alignment:
    """Rewrites a trace in this way, after ``cast_outer_layers`` has applied 16-bit precision.

    Attributes:
      step, sites: The rewritten trace, and the sites of its losses.
    """

    def __init__(self, step: Jaxpr, analysis: StepAnalysis, sites: Sites) -> None:
        self.step = step
        self.sites = sites
        self._analysis = analysis
        self._layers: _StepLayers | None = None
        has_other_matmuls = len(analysis.calls) > 1 or analysis.outer_contractions
        if not (analysis.step.options.precision == "float8" and sites and has_other_matmuls):
            return
        layers = _StepLayers(step, analysis, sites)
        self.step = layers.round_copies(step)
        self._mismatches = layers.find_mismatches(self.step)
        if self._mismatches and analysis.step.options.loss_per_part:
            raise ValueError(
                f"{CALLER}: with loss_per_part=True, precision='float8' cannot round the layer at "
                f"{next(iter(self._mismatches)).line} alike in all of its calls. Use 'bfloat16'."
            )
        if self._mismatches:
            step, self.sites = layers.revert_in_losses(step, self._mismatches)
            layers = _StepLayers(step, analysis, self.sites)
            self.step = layers.round_copies(step)
        self._layers = layers

    def describe(self) -> list[str]:
        """Returns messages on what the pass has done."""
        if self._layers is None:
            return []
        copies = self._layers.find_copies(self.step)
        messages = []
        if lines := dict.fromkeys(layer.line for layer in self._mismatches):
            messages.append(f"float8 skips {abridged(lines, 3)} after all, as another call does")
        matched = {copy.layer.equation: copy.layer.line for copy in copies}
        if lines := dict.fromkeys(matched[equation] for equation in filter(is_float8_dot, matched)):
            messages.append(f"float8 also applies outside of the losses, at {abridged(lines, 3)}")
        unmatched = ExampleFlow(self.step, self._analysis).layers.difference(matched)
        if any(map(is_contraction, unmatched)):
            messages.append("float8 skips the networks that are only outside of the losses")
        return messages


class _StepLayers:
    """The layers that ``precision="float8"`` gives the planned losses of a trace."""

    def __init__(self, step: Jaxpr, analysis: StepAnalysis, sites: Sites) -> None:
        self._analysis = analysis
        self._sites = sites
        self._losses: dict[TracedLoss, Jaxpr] = {}
        self._copies_in_losses: list[Copy] = []
        layers: list[Layer] = []
        for loss, site in sites.items():
            is_weight = [position in site.weights for position in range(len(loss.jaxpr.in_avals))]
            self._losses[loss] = apply_precision(loss.jaxpr, is_weight, "float8")
            layers += find_layers(self._losses[loss], is_weight)
            self._copies_in_losses += find_copies_in_loss(self._losses[loss], is_weight)
        _, inner = self._follow_sources(step)
        others = inner.operands.keys() - {layer.equation for layer in layers}
        self._lines_between_layers = set(map(find_caller_of_jax, others))
        # Unlike those of `layers`, their sources are the step's arguments.
        self._originals: list[Layer] = []
        for layer in layers:
            sources = inner.operands[layer.equation][layer.weight_position]
            self._originals.append(layer._replace(sources=sources))

    def round_copies(self, step: Jaxpr) -> Jaxpr:
        """Gives the copies outside of the losses the precision of their originals."""
        # The backward pass of a plain `jax.grad` has matmuls that look like layers.
        if self._analysis.plain_gradient_lines:
            return step
        return round_copies(step, self.find_copies, self._is_between_layers)

    def find_mismatches(self, step: Jaxpr) -> list[Layer]:
        """Returns the fp8 layers of which another call is not in fp8, given the rounded step.

        For example, a GAN's discriminator has an input layer in only one of the two losses.
        """
        return find_mismatches(self._originals, self._copies_in_losses + self.find_copies(step))

    def revert_in_losses(self, step: Jaxpr, layers: Sequence[Layer]) -> tuple[Jaxpr, Sites]:
        """Returns the step and its sites, with losses in which these layers keep 16 bits."""
        losses: dict[TracedLoss, TracedLoss] = {}
        for loss, jaxpr in self._losses.items():
            losses[loss] = dataclasses.replace(loss, jaxpr=revert_float8(jaxpr, layers))
        sites = {losses[loss]: site for loss, site in self._sites.items()}
        return replace_losses(step, losses), sites

    def find_copies(self, step: Jaxpr) -> list[Copy]:
        """Returns the copies in the trace, or in a rewrite of it that has the same losses."""
        outer, _ = self._follow_sources(step)
        layers = ExampleFlow(step, self._analysis).layers
        lines = locate_contractions(walk_paths(step))
        return find_copies(self._originals, outer.operands, lines, layers)

    def _is_between_layers(self, equation: JaxprEqn) -> bool:
        """Checks for a matmul that the losses have too, but not as a layer, such as attention's."""
        return find_caller_of_jax(equation) in self._lines_between_layers

    def _follow_sources(self, step: Jaxpr) -> tuple[WeightSources, WeightSources]:
        """Traces matmul operands to the step's weights: outside the planned losses, and inside."""
        outer = WeightSources()
        inner = WeightSources()

        def visit(equation: JaxprEqn, operands: list[Labels]) -> list[Labels] | None:
            if equation.primitive is not gradient_p:
                return outer.visit(equation, operands)
            loss = equation.params["loss"]
            if loss in self._losses:
                propagate_labels(self._losses[loss], operands, inner.visit)
            else:
                propagate_labels(loss.jaxpr, operands, outer.visit)
            # An updated weight keeps its sources, instead of getting those of all others.
            return [NO_LABELS] * len(equation.outvars)

        propagate_labels(step, label_weights(self._analysis.weight_flags), visit)
        return outer, inner
