"""The reference of ``step.verify``: the user's function as it was traced, with ``jax.grad``.

It gets none of jdml's rewrites, and loses the user's own sharding constraints. Its losses and
gradients are marked as taps, which can be read and replaced: it reports its own gradients, but
updates the weights with the step's, so that the optimizer does not amplify rounding errors.

With ``workers=``, each worker runs it in a plain ``shard_map``, as under ``pmap``. Their random
numbers and their communication define the algorithm, so these are the same as in the step.
"""

import functools
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import Jaxpr
from jax.sharding import PartitionSpec as P

from jdml.custom_step.gradient_call import (
    FlatFunction,
    TracedLoss,
    find_gradient_calls,
    replace_gradient_calls,
)
from jdml.custom_step.verify.outcomes import OutcomeNames
from jdml.custom_step.verify.tapped_function import TappedFunction
from jdml.custom_step.verify.taps import Computed, Taps, evaluate_with_taps, mark
from jdml.custom_step.workers.draws import with_independent_draws
from jdml.custom_step.workers.method_wires import connect_methods
from jdml.sharding.batches.samples import sample_spec
from jdml.sharding.mesh import WORKERS
from jdml.step.verify.outcome import StepOutcome
from jdml.step.verify.reference import without_constraints
from jdml.step.verify.step_under_test import ReferenceInputs


class CustomStepReference:
    """Maps the reference's inputs, the step's flattened arguments by index, to its outcome."""

    def __init__(self, function: TappedFunction, names: OutcomeNames) -> None:
        self._function = function
        self._names = names
        self._analysis = function.signature.layout.analysis
        self._workers = function.signature.workers

    def __call__(self, inputs: ReferenceInputs) -> StepOutcome:
        replacements = {}
        for tap, name in self._names.gradients.items():
            replacements[tap] = inputs.gradients[name]
            if name in inputs.offsets:
                replacements[tap._replace(kind="offset")] = inputs.offsets[name]
        return self._names.make_outcome(*self._compute(list_leaves(inputs), replacements))

    def _compute(self, leaves: list[Any], replacements: Taps) -> Computed:
        workers = self._workers
        if workers is None:
            jaxpr = self._analysis.trace.jaxpr
            # Trace again if the matmul precision is set, or `loss_per_part=` divides the losses.
            # The planner's trace may lack both.
            if jax.default_matmul_precision.value or self._function.has_parts:
                jaxpr = self._function.trace_step(jaxpr.in_avals)
            return self._evaluate(jaxpr, leaves, replacements)

        def on_worker(leaves: list[Any], replacements: Taps) -> Computed:
            leaves = [leaf[0] if i in workers.stacked else leaf for i, leaf in enumerate(leaves)]
            with connect_methods(workers, leaves):
                jaxpr = self._function.trace_step(leaves)
            jaxpr = with_independent_draws(jaxpr, self._analysis)
            replacements = {tap: array[0] for tap, array in replacements.items()}
            results, taps = self._evaluate(jaxpr, leaves, replacements)
            for index in sorted(results.keys() - workers.shared_results):
                results[index] = results[index][None]
            return results, {tap: array[None] for tap, array in taps.items()}

        shared = workers.shared_results
        returned = self._function.signature.result_shardings
        result_specs = {index: P() if index in shared else P(WORKERS) for index in returned}
        return jax.shard_map(
            on_worker,
            mesh=self._function.mesh,
            in_specs=([sample_spec(dim, WORKERS) for dim in workers.mapped_dims], P(WORKERS)),
            out_specs=(result_specs, P(WORKERS)),
            axis_names=workers.manual_axes,
            check_vma=False,
        )(leaves, replacements)

    def _evaluate(self, jaxpr: Jaxpr, leaves: list[Any], replacements: Taps) -> Computed:
        analysis = self._analysis
        functions: dict[TracedLoss, FlatFunction] = {}
        for call, site in zip(find_gradient_calls(jaxpr), analysis.calls, strict=True):
            loss = call.params["loss"]
            functions[loss] = loss.differentiate
            if site and (index := analysis.sites.index(site)) not in self._function.untappable:
                functions[loss] = functools.partial(_differentiate_with_taps, loss, index)
        jaxpr = without_constraints(replace_gradient_calls(jaxpr, functions.get))
        results, taps = evaluate_with_taps(jaxpr, leaves, replacements)
        # The step's gradients are those that it uses, and the others need not be computed.
        compared = {tap: taps[tap] for tap in (*self._names.losses, *self._names.gradients)}
        returned = self._function.signature.result_shardings
        return {index: results[index] for index in returned}, compared


def list_leaves(inputs: ReferenceInputs) -> list[Any]:
    """Returns the step's flattened arguments."""
    by_index = inputs.weights | inputs.batch | inputs.others
    return [by_index[index] for index in sorted(by_index)]


def _differentiate_with_taps(loss: TracedLoss, site: int, *operands: Any) -> list[Any]:
    """Returns ``loss.differentiate`` with taps. Replacing an "offset" tap perturbs that weight."""
    moved = list(operands)
    for position in range(loss.num_params):
        moved[position] += mark(jnp.zeros_like(operands[position]), "offset", site, position)
    results = loss.differentiate(*moved)
    for position in range(loss.num_params):
        results[position] = mark(results[position], "gradient", site, position)
    results[loss.num_params] = mark(results[loss.num_params], "loss", site)
    return results
