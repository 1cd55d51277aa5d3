"""Decides which losses of a step take in the code around them, such as a teacher's forward pass.

Only code in a loss gets micro-batches. The planner decides once, with ``MergedSites.merge``, and
``apply`` repeats its decision on each later trace of the step.

A loss stays as it was written if the additional code would keep it from being divided among the
devices or into micro-batches, as a teacher with batch statistics does.
"""

import math
from typing import Any

from jax.extend.core import Jaxpr, JaxprEqn

from jdml.compiler.gradient_passes.accumulation.planner import round_up_to_divisor
from jdml.custom_step.analysis.roles import StepAnalysis
from jdml.custom_step.analysis.sites import LossSite
from jdml.custom_step.gradient_call import TracedLoss, find_gradient_calls
from jdml.custom_step.options import CALLER, JitOptions
from jdml.custom_step.outer_code.examples import ExampleFlow
from jdml.custom_step.outer_code.merging import merge_into_losses
from jdml.custom_step.outer_code.selection import Selection, walk_outside_shard_maps
from jdml.custom_step.tasks import find_accumulation_obstacle, make_site_task
from jdml.tracing.primitives import get_named_axes
from jdml.tracing.walk import describe_location, get_bodies, walk_equation_paths

_DEFAULT_REASON = (
    "a loop, a nested jit, a side effect or another gradient separates it from the loss, or it "
    "does not feed a loss"
)


class MergedSites:
    """The losses of a step as they are planned. Until :meth:`merge`, they are as written.

    ``obstacle`` is the reason that messages give for layers outside of the losses.

    Attributes:
      step: The analyzed trace, with these losses.
      differs_on_mesh: Whether a trace on the mesh has had other code around a loss.
    """

    def __init__(self, analysis: StepAnalysis, obstacle: str = _DEFAULT_REASON) -> None:
        self.step = analysis.trace.jaxpr
        self.differs_on_mesh = False
        self._analysis = analysis
        self._merged: dict[LossSite, LossSite] = {}
        self._obstacle = obstacle

    @property
    def has_changed(self) -> bool:
        """Whether any loss differs from the one that the user wrote."""
        return bool(self._merged)

    @property
    def has_smaller_batch(self) -> bool:
        """Whether a loss allows fewer micro-batches now, as for 2 videos instead of 256 frames."""
        return any(new.batch_size < old.batch_size for old, new in self._merged.items())

    @property
    def sites(self) -> list[LossSite]:
        """The sites to plan, in the order of ``analysis.sites``."""
        return [self._merged.get(site, site) for site in self._analysis.sites]

    def merge(self, options: JitOptions, device: Any) -> None:
        """Moves code into each loss that can take it."""
        analysis = self._analysis
        # After a plain `jax.grad`, the optimizer depends on the examples as a teacher does.
        if not analysis.sites or analysis.plain_gradient_lines:
            return
        if options.loss_per_part:
            self._obstacle = "loss_per_part=True divides only the loss"
            return
        flow = ExampleFlow(self.step, analysis)
        written = self._match_sites(self.step)

        def accept(call: JaxprEqn, merged_call: JaxprEqn, selection: Selection) -> bool:
            site = written.get(call.params["loss"])
            if site is None:
                return False
            merged = analysis.site_builder.build(merged_call, site.is_in_loop)
            if merged is None:
                return False
            obstacle = self._find_layout_obstacle(site, merged, selection)
            if not obstacle and (flow.layers.intersection(selection.inside) or not merged.batch):
                obstacle = self._find_new_mixing(site, merged, options, device)
            if obstacle:
                self._obstacle = obstacle
                return False
            self._merged[site] = merged
            return True

        self.step = merge_into_losses(self.step, flow, accept)

    def apply(self, step: Jaxpr) -> tuple[Jaxpr, dict[TracedLoss, LossSite]]:
        """Merges the same losses in a new trace. Returns it, and the site of each planned loss."""
        sites = self._match_sites(step)

        def accept(call: JaxprEqn, merged_call: JaxprEqn, _: Selection) -> bool:
            if sites.get(call.params["loss"]) not in self._merged:
                return False
            site = sites.pop(call.params["loss"])
            sites[merged_call.params["loss"]] = self._merged[site]
            return True

        if self._merged:
            step = merge_into_losses(step, ExampleFlow(step, self._analysis), accept)
        for loss, site in sites.items():
            if site in self._merged or _list_shapes(loss) != _list_shapes(site.loss):
                self.differs_on_mesh = True
                raise ValueError(
                    f"{CALLER}: two traces of the step differ around the loss at {site.line}. If "
                    "the model runs other code on a mesh, pass mesh=, or call it inside the loss."
                )
        return step, sites

    def describe_outer_layers(self) -> str:
        """Returns a sentence on the first layer that stays outside of the losses, or ``""``."""
        if not self._analysis.outer_layer_shapes:
            return ""
        layers = ExampleFlow(self._analysis.trace.jaxpr, self._analysis).layers
        for path in walk_equation_paths(self.step):
            if path[-1] in layers and not get_bodies(path[-1]):
                return (
                    f"the layer at {describe_location(*path)} gets no micro-batches or chunks, "
                    f"because {self._obstacle}"
                )
        return ""

    def _match_sites(self, step: Jaxpr) -> dict[TracedLoss, LossSite]:
        calls = zip(find_gradient_calls(step), self._analysis.calls, strict=True)
        return {call.params["loss"]: site for call, site in calls if site is not None}

    def _find_layout_obstacle(self, site: LossSite, merged: LossSite, selection: Selection) -> str:
        num_parts = math.gcd(site.batch_size, self._analysis.site_builder.num_parts)
        if merged.batch_size % num_parts:
            return f"its batch does not have {num_parts} equal parts, as that of the loss does"
        for equation in selection.inside:
            # The planner traces a loss without the named axis that `workers=` maps the step over.
            if any(map(get_named_axes, walk_outside_shard_maps(equation))):
                return f"the code at {describe_location(equation)} reads the index of its worker"
        return ""

    def _find_new_mixing(
        self, site: LossSite, merged: LossSite, options: JitOptions, device: Any
    ) -> str:
        """Returns why micro-batches would change the merged loss, unless they change both."""

        def find_obstacle(site: LossSite) -> str:
            task = make_site_task(self._analysis, site, options)
            count = round_up_to_divisor(max(task.accumulate, 2), task.batch_size)
            return find_accumulation_obstacle(task, count, device) if count > 1 else ""

        obstacle = find_obstacle(merged)
        return obstacle if obstacle and not find_obstacle(site) else ""


def _list_shapes(loss: TracedLoss) -> list[tuple[int, ...]]:
    return [aval.shape for aval in loss.jaxpr.in_avals]
