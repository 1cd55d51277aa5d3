"""Checks a pipeline that computes a separate loss for each micro-batch.

This is the fallback for a loss that ``GlobalBatchSplit`` cannot split. The pipeline then adds the
results that are sums over the examples, and averages the others::

    layer(x).mean()           # averaged, which is right
    layer(x).sum()            # added, which is right
    layer(x - x.mean(0))      # neither is right: an error
    callback(x).mean()        # neither can be proved: an error
"""

from collections.abc import Iterator

import jax
from jax.extend.core import JaxprEqn

from jdml._checks import abridged
from jdml.compiler.analysis.batch_splitting.derivatives import split_with_derivatives
from jdml.compiler.gradient_passes.accumulation.averaging_differences import select_for_report
from jdml.compiler.gradient_passes.accumulation.flow import BatchFlow
from jdml.compiler.pipeline.automatic.segmented_model import PipelineLossCall, SegmentedModel
from jdml.tracing.dataflow import find_differentiated_variables
from jdml.tracing.primitives import (
    CONTROL_FLOW,
    CUSTOM_DERIVATIVES,
    OpKind,
    get_op_kind,
    get_primitive_name,
)
from jdml.tracing.walk import describe_location

_INCONCLUSIVE_KINDS = CONTROL_FLOW | {OpKind.OPAQUE, OpKind.UNKNOWN}
"""The operations that may lack a split although they do not mix examples."""

_REMEDY = (
    "If a separate loss per micro-batch is intended, pass loss_per_part=True "
    "(whole_batch=False for pipeline_layers)."
)


def check_averaging(
    call: PipelineLossCall, model: SegmentedModel, micro_batches: int, obstacle: str
) -> set[str]:
    """Returns the paths of the results that must be added instead of averaged.

    ``obstacle`` is the reason why each micro-batch needs a separate loss.

    Raises:
      ValueError: a loss per micro-batch may change a result or a gradient.
    """
    if micro_batches == 1:
        return set()
    found = call.find_differences(micro_batches)
    sums = {x.path for x in found if x.is_sum and not x.is_running_total}
    if differences := select_for_report(x for x in found if x.path not in sums):
        raise ValueError(
            f"pipeline: {'; '.join(map(str, differences))}, but {micro_batches} micro-batches "
            f"would each compute it on their own part of the batch, because {obstacle}. Use FSDP "
            f"instead of the pipeline. {_REMEDY}"
        )
    rules = model.find_per_micro_batch_derivatives()
    derivatives = [rule.call for rule in rules if not rule.depends_on_batch]
    derivatives += _find_mixing_derivatives(call, micro_batches)
    if lines := list(dict.fromkeys(map(describe_location, derivatives))):
        raise ValueError(
            f"pipeline: the custom derivative at {abridged(lines, 3)} needs the gradient of the "
            f"whole batch, but {micro_batches} micro-batches would each apply it to a partial "
            "gradient. Apply the rule to the weights alone, outside of loops over time and "
            f"branches, or use FSDP instead of the pipeline. {_REMEDY}"
        )
    return sums


def _find_mixing_derivatives(call: PipelineLossCall, micro_batches: int) -> Iterator[JaxprEqn]:
    """Yields the custom derivatives that mix activations or gradients across examples."""
    flow = BatchFlow(
        call.trace().jaxpr,
        len(jax.tree.leaves((call.params, call.model_state))),
        call.sample_dims,
        micro_batches,
        split_bodies=split_with_derivatives,
    )
    program = flow.program
    differentiated = find_differentiated_variables(program.equations, program.outputs[0])
    trained = differentiated & flow.activations
    for equation, inside in flow.analysis.failure_paths.items():
        if equation in flow.analysis.splits or trained.isdisjoint(equation.outvars):
            continue
        *callers, cause = equation, *inside
        if get_op_kind(cause) not in _INCONCLUSIVE_KINDS:
            yield from (x for x in callers if get_primitive_name(x) in CUSTOM_DERIVATIVES)
