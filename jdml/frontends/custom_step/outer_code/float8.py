"""Gives all calls of a network in a step the same fp8 layers.

Each loss chooses its layers by itself. This module reconciles the choices of several losses, and
passes them on to the code outside, such as PPO's old policy or a rollout. Its layers are *copies*
of the *originals* in the losses, and ``jdml.compiler.loss_passes.float8_copies`` pairs them.
"""

import dataclasses

import jax
from jax.extend.core import ClosedJaxpr, JaxprEqn

from jdml._checks import abridged
from jdml.compiler.analysis.weight_sources import WeightSources, is_contraction, label_weights
from jdml.compiler.float8_dot import is_float8_dot
from jdml.compiler.loss_passes.float8 import Exemption, Layer, find_layers, locate_contractions
from jdml.compiler.loss_passes.float8_copies import Copy, find_copies, find_mismatches
from jdml.compiler.loss_passes.precision import apply_precision, round_copies
from jdml.compiler.planning.float8 import warn_of_mismatches
from jdml.frontends.custom_step.analysis.roles import StepAnalysis
from jdml.frontends.custom_step.analysis.sites import LossSite
from jdml.frontends.custom_step.equation_paths import walk_paths
from jdml.frontends.custom_step.gradient_call import TracedLoss, gradient_p
from jdml.frontends.custom_step.outer_code.examples import ExampleFlow
from jdml.tracing.dataflow import NO_LABELS, Labels, propagate_labels
from jdml.tracing.walk import find_caller_of_jax, rewrite_jaxpr

Sites = dict[TracedLoss, LossSite]
"""The site of each planned loss in a trace."""


class Float8Alignment:
    """Applies the pass to a trace, after ``cast_outer_layers``.

    Attributes:
      step, sites: The rewritten trace, and the sites of its losses.
    """

    def __init__(self, step: ClosedJaxpr, analysis: StepAnalysis, sites: Sites) -> None:
        self.step = step
        self.sites = sites
        self._analysis = analysis
        self._layers: _StepLayers | None = None
        has_other_matmuls = len(analysis.calls) > 1 or analysis.outer_contractions
        if not (analysis.step.options.precision == "float8" and sites and has_other_matmuls):
            return
        layers = _StepLayers(step, analysis, sites)
        self._disputed = layers.disputed
        if layers.disputed:
            self.step, self.sites = layers.exempt_disputed(step)
            layers = _StepLayers(self.step, analysis, self.sites)
        # The backward pass of a plain `jax.grad` has matmuls that look like layers.
        if not analysis.plain_gradient_lines:
            self.step = round_copies(self.step, layers.find_copies, layers.is_between_layers)
        self._layers = layers

    def describe(self) -> list[str]:
        """Returns messages on what the pass has done, and warns of the layers that it missed."""
        if self._layers is None:
            return []
        copies = self._layers.find_copies(self.step)
        mismatches = find_mismatches(self._layers.originals, copies)
        warn_of_mismatches(self._analysis.step.options, mismatches)
        messages = []
        if lines := dict.fromkeys(layer.line for layer in self._disputed):
            messages.append(f"float8 skips {abridged(lines, 3)} after all, as another loss does")
        matched = {copy.layer.equation: copy.layer.line for copy in copies}
        if lines := dict.fromkeys(matched[equation] for equation in filter(is_float8_dot, matched)):
            messages.append(f"float8 also applies outside of the losses, at {abridged(lines, 3)}")
        unmatched = ExampleFlow(self.step, self._analysis).layers.difference(matched)
        if any(map(is_contraction, unmatched)):
            messages.append("float8 skips the networks that are only outside of the losses")
        return messages


class _StepLayers:
    """The layers that ``precision="float8"`` gives the planned losses of a trace.

    Attributes:
      originals: These layers. Their sources are the step's arguments.
      disputed: Those in fp8 whose weight is an input layer, a head or a router in another loss, as
        the first one of a GAN's discriminator is.
    """

    def __init__(self, step: ClosedJaxpr, analysis: StepAnalysis, sites: Sites) -> None:
        self._analysis = analysis
        self._sites = sites
        self._losses: dict[TracedLoss, ClosedJaxpr] = {}
        layers: list[Layer] = []
        for loss, site in sites.items():
            is_weight = [position in site.weights for position in range(len(loss.jaxpr.in_avals))]
            self._losses[loss] = apply_precision(loss.jaxpr, is_weight, "float8")
            layers += find_layers(self._losses[loss], is_weight)
        _, inner = self._follow_sources(step)
        others = inner.operands.keys() - {layer.equation for layer in layers}
        self._lines_between_layers = set(map(find_caller_of_jax, others))
        self.originals: list[Layer] = []
        for layer in layers:
            sources = inner.operands[layer.equation][layer.weight_position]
            self.originals.append(layer._replace(sources=sources))
        by_dataflow = (Exemption.FIRST, Exemption.LAST, Exemption.SENSITIVE)
        exempt = {layer.weight_key for layer in self.originals if layer.exemption in by_dataflow}
        in_float8 = (layer for layer in self.originals if is_float8_dot(layer.equation))
        self.disputed = [layer for layer in in_float8 if layer.weight_key in exempt]

    def exempt_disputed(self, step: ClosedJaxpr) -> tuple[ClosedJaxpr, Sites]:
        """Returns the step and its sites, with losses in which the disputed layers keep 16 bits."""
        disputed = {layer.equation for layer in self.disputed}
        losses: dict[TracedLoss, TracedLoss] = {}

        def replace(equation: JaxprEqn) -> list[JaxprEqn]:
            if equation in disputed:
                # For 16-bit operands, this precision only keeps the loss's passes from using fp8.
                params = equation.params | {"precision": (jax.lax.Precision.HIGHEST,) * 2}
                return [equation.replace(primitive=jax.lax.dot_general_p, params=params)]
            if equation.primitive is gradient_p and (loss := equation.params["loss"]) in losses:
                return [equation.replace(params=equation.params | {"loss": losses[loss]})]
            return [equation]

        for loss, jaxpr in self._losses.items():
            losses[loss] = dataclasses.replace(loss, jaxpr=rewrite_jaxpr(jaxpr, replace))
        sites = {losses[loss]: site for loss, site in self._sites.items()}
        return rewrite_jaxpr(step, replace), sites

    def find_copies(self, step: ClosedJaxpr) -> list[Copy]:
        """Returns the copies in the trace, or in a rewrite of it that has the same losses."""
        outer, _ = self._follow_sources(step)
        layers = ExampleFlow(step, self._analysis).layers
        lines = locate_contractions(walk_paths(step))
        return find_copies(self.originals, outer.operands, lines, layers)

    def is_between_layers(self, equation: JaxprEqn) -> bool:
        """Checks for a matmul that the losses have too, but not as a layer, such as attention's."""
        return find_caller_of_jax(equation) in self._lines_between_layers

    def _follow_sources(self, step: ClosedJaxpr) -> tuple[WeightSources, WeightSources]:
        """Returns the sources outside of the planned losses, and inside."""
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
