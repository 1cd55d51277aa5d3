"""Rebuilds a step's program so that it also returns its losses and gradients, for ``step.verify``.

These arrays are the taps: ``mark`` names them in the trace, and ``evaluate_with_taps`` collects
them. The *partials* are the workers' shares of a gradient, stacked along dim 0, which ``codec=``
compresses and sums.
"""

import functools
from collections.abc import Callable, Collection
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import Jaxpr
from jax.sharding import Mesh

from jdml.compiler.step_passes.overlap.barriers import OverlapSettings
from jdml.compiler.step_plan import StepPlan
from jdml.compiler.xla_options import CompilerOptions
from jdml.custom_step.function import CustomFunction
from jdml.custom_step.gradient_call import TracedLoss
from jdml.custom_step.planned_gradient import Gradients, PlannedGradient
from jdml.custom_step.tasks import Arrays
from jdml.custom_step.verify.taps import (
    Taps,
    evaluate_with_taps,
    find_untappable_sites,
    mark,
    select,
)
from jdml.step.build.program import StepProgram
from jdml.tracing.call import trace_call

_TAPS = -1  # The taps are returned under an index that no result of the step has.


class TappedFunction(CustomFunction):
    """A copy of ``program`` that donates nothing, with ``change_plan`` applied to each loss's plan.

    Attributes:
      untappable: The indices of the losses whose gradients cannot be returned, as in a while loop.
    """

    def __init__(
        self, program: StepProgram[CustomFunction], change_plan: Callable[[StepPlan], StepPlan]
    ) -> None:
        # The options are chosen again, because the verifier may retry without optimizations.
        xla_options = CompilerOptions(
            program.layout.choose_xla_options(program.policy), program.mesh
        )
        super().__init__(program.function.signature, program.policy, xla_options)
        self.untappable = find_untappable_sites(self._analysis)
        for site, gradient in enumerate(self.gradients):
            plan = change_plan(gradient.plan)
            if site in self.untappable:
                self.gradients[site] = _ExactGradient(gradient.task, plan, self.mesh)
            else:
                self.gradients[site] = _TappedGradient(gradient, plan, self.mesh, site)

    @functools.cached_property
    def with_taps(self) -> Any:
        """A jitted function from the flattened arguments to ``(results by index, taps)``."""
        signature = self.signature

        def step(leaves: list[Any]) -> tuple[dict[int, Any], Taps]:
            leaves = signature.fetch_from_host(leaves)
            if signature.workers:
                returned = [*signature.result_shardings, _TAPS]
                results = signature.workers.run(self._compute_results, leaves, returned)
            else:
                results = self._compute_results(leaves)
            taps = results.pop(_TAPS)
            return results, taps

        # An offloaded optimizer state stays on the devices, where it is compared.
        shardings = jax.tree.map(
            lambda sharding: sharding.with_memory_kind("device"), signature.result_shardings
        )
        return jax.jit(
            step,
            out_shardings=(shardings, None),
            compiler_options=self.xla_options.passed or None,
        )

    def _run(
        self, jaxpr: Jaxpr, leaves: list[Any], overlap: OverlapSettings | None = None
    ) -> dict[int, Any]:
        traced = trace_call(functools.partial(super()._run, jaxpr, overlap=overlap), leaves)
        results, taps = evaluate_with_taps(traced.jaxpr, traced.inputs, {})
        for tap, partials in select(taps, "sent").items():
            # Put the replicas' dim before those of any scans, and scale so that the gradient is
            # their mean instead of their sum.
            weight = self.gradients[tap.site].task.params[tap.position]
            partials = jnp.moveaxis(partials, -weight.ndim - 1, 0)
            taps[tap] = partials * len(partials)
        return {**traced.rebuild(results), _TAPS: taps}


class _TappedGradient(PlannedGradient):
    """Marks the loss, the gradients that the step uses, and what it gives to ``codec=``."""

    def __init__(self, gradient: PlannedGradient, plan: StepPlan, mesh: Mesh, site: int) -> None:
        super().__init__(gradient.task, plan, mesh, gradient.overlaps_scans)
        self._site = site

    def __call__(
        self, *operands: Any, loss: TracedLoss, used: Collection[int], overlaps: bool
    ) -> Arrays:
        results = list(super().__call__(*operands, loss=loss, used=used, overlaps=overlaps))
        for position in sorted(used):
            results[position] = mark(results[position], "gradient", self._site, position)
        results[loss.num_params] = mark(results[loss.num_params], "loss", self._site)
        return results

    def _exchange(self, partials: Gradients, loss: jax.Array, stacks: Any) -> Gradients:
        marked = dict(partials)
        for position in sorted(partials.keys() - self.uncompressed.keys()):
            marked[position] = mark(partials[position], "sent", self._site, position)
        return super()._exchange(marked, loss, stacks)


class _ExactGradient(PlannedGradient):
    """Leaves out ``codec=``, whose error would look like a fault where it cannot be measured."""

    def _exchange(self, partials: Gradients, loss: jax.Array, stacks: Any) -> Gradients:
        return {position: partial.sum(0) for position, partial in partials.items()}
