"""The reference of ``step.verify``: the user's function as it was traced, with ``jax.grad``.

It gets none of the passes, and loses the user's own sharding constraints. With workers, it runs
in a plain ``shard_map``, as under ``pmap``. The workers' random numbers and the methods' wires
define the algorithm, so these are the same as in the step.
"""

import functools
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import ClosedJaxpr
from jax.sharding import PartitionSpec as P

from jdml.custom_step.gradient_call import (
    FlatFunction,
    TracedLoss,
    find_gradient_calls,
    replace_gradient_calls,
)
from jdml.custom_step.verify.layout import ReferencePlacement
from jdml.custom_step.verify.tapped_program import TappedProgram
from jdml.custom_step.verify.taps import Computed, Taps, evaluate_with_taps, mark
from jdml.custom_step.workers.draws import with_independent_draws
from jdml.custom_step.workers.method_wires import connect_methods
from jdml.sharding.batches.samples import sample_spec
from jdml.sharding.mesh import WORKERS
from jdml.step.verify.constraints import without_constraints


class Reference:
    """The user's function, for the shapes of a program.

    Attributes:
      layout: Where it runs.
      jitted: Maps ``(placed leaves, replacements of taps)`` to what it has ``Computed``.
    """

    def __init__(self, program: TappedProgram, layout: ReferencePlacement) -> None:
        self._program = program
        self._analysis = program.signature.layout.analysis
        self._workers = program.signature.workers
        self.layout = layout
        self.jitted = jax.jit(self._compute, out_shardings=(layout.results, layout.taps))

    def _compute(self, leaves: list[Any], replacements: Taps) -> Computed:
        workers = self._workers
        if workers is None:
            jaxpr = self._analysis.trace.jaxpr
            if self._program.has_exact_matmuls:  # The planner's trace has the default precision.
                jaxpr = self._program.trace_step(jaxpr.in_avals)
            return self._evaluate(jaxpr, leaves, replacements)

        def on_worker(leaves: list[Any], replacements: Taps) -> Computed:
            leaves = [leaf[0] if i in workers.stacked else leaf for i, leaf in enumerate(leaves)]
            with connect_methods(workers, leaves):
                jaxpr = self._program.trace_step(leaves)
            jaxpr = with_independent_draws(jaxpr, self._analysis)
            replacements = {tap: array[0] for tap, array in replacements.items()}
            results, taps = self._evaluate(jaxpr, leaves, replacements)
            for index in sorted(results.keys() - workers.shared_results):
                results[index] = results[index][None]
            return results, {tap: array[None] for tap, array in taps.items()}

        shared = workers.shared_results
        result_specs = {i: P() if i in shared else P(WORKERS) for i in self.layout.results}
        return jax.shard_map(
            on_worker,
            mesh=self._program.mesh,
            in_specs=([sample_spec(dim, WORKERS) for dim in workers.mapped_dims], P(WORKERS)),
            out_specs=(result_specs, P(WORKERS)),
            axis_names=workers.manual_axes,
            check_vma=False,
        )(leaves, replacements)

    def _evaluate(self, jaxpr: ClosedJaxpr, leaves: list[Any], replacements: Taps) -> Computed:
        analysis = self._analysis
        functions: dict[TracedLoss, FlatFunction] = {}
        for call, site in zip(find_gradient_calls(jaxpr), analysis.calls, strict=True):
            loss = call.params["loss"]
            functions[loss] = loss.differentiate
            if site and (index := analysis.sites.index(site)) not in self._program.untappable:
                functions[loss] = functools.partial(_differentiate_with_taps, loss, index)
        jaxpr = without_constraints(replace_gradient_calls(jaxpr, functions.get))
        results, taps = evaluate_with_taps(jaxpr, leaves, replacements)
        # The step's gradients are those that it uses, and the others need not be computed.
        compared = {tap: taps[tap] for tap in self.layout.taps}
        return {index: results[index] for index in self.layout.results}, compared


def _differentiate_with_taps(loss: TracedLoss, site: int, *operands: Any) -> list[Any]:
    moved = list(operands)
    for position in range(loss.num_params):
        moved[position] += mark(jnp.zeros_like(operands[position]), "offset", site, position)
    results = loss.differentiate(*moved)
    for position in range(loss.num_params):
        results[position] = mark(results[position], "gradient", site, position)
    results[loss.num_params] = mark(results[loss.num_params], "loss", site)
    return results
