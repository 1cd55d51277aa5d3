"""Finds the layers outside of a step's losses that must round as those in the losses do.

PPO's old policy and a rollout are such *copies* of a loss's layers, which are their *originals*.
``jdml.compiler.loss_passes.float8_copies`` pairs them.
"""

from collections.abc import Mapping

from jax.extend.core import ClosedJaxpr, JaxprEqn

from jdml.compiler.analysis.weight_sources import WeightSources, label_weights
from jdml.compiler.loss_passes.float8 import Layer, find_layers, locate_contractions
from jdml.compiler.loss_passes.float8_copies import Copy, find_copies
from jdml.compiler.loss_passes.precision import apply_precision
from jdml.frontends.custom_step.analysis.roles import StepAnalysis
from jdml.frontends.custom_step.analysis.sites import LossSite
from jdml.frontends.custom_step.equation_paths import walk_paths
from jdml.frontends.custom_step.gradient_call import TracedLoss, gradient_p
from jdml.frontends.custom_step.outer_code.examples import ExampleFlow
from jdml.tracing.dataflow import NO_LABELS, Labels, propagate_labels
from jdml.tracing.walk import find_caller_of_jax

Sites = Mapping[TracedLoss, LossSite]
"""The site of each planned loss in a trace."""


class OuterCopies:
    """The originals in the planned losses of a trace, and their copies in the rest of it.

    Attributes:
      originals: The layers of these losses after ``precision="float8"``. Their sources are the
        step's arguments.
    """

    def __init__(self, step: ClosedJaxpr, analysis: StepAnalysis, sites: Sites) -> None:
        self._analysis = analysis
        self._losses: dict[TracedLoss, ClosedJaxpr] = {}
        layers: list[Layer] = []
        for loss, site in sites.items():
            is_weight = [position in site.weights for position in range(len(loss.jaxpr.in_avals))]
            self._losses[loss] = apply_precision(loss.jaxpr, is_weight, "float8")
            layers += find_layers(self._losses[loss], is_weight)
        _, inner = self._follow_sources(step)
        others = inner.operands.keys() - {layer.equation for layer in layers}
        self._lines_between_layers = set(map(find_caller_of_jax, others))
        self.originals = []
        for layer in layers:
            sources = inner.operands[layer.equation][layer.weight_position]
            self.originals.append(layer._replace(sources=sources))

    def find(self, step: ClosedJaxpr) -> list[Copy]:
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
