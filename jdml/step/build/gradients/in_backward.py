"""The gradient of ``make_step(in_backward=)``, which the workers exchange layer by layer.

It is the gradient of each worker, and also tells the exchange which gradients a scan has stacked.
The pass ``layer_updates`` then moves their exchange and their update into that scan.
"""

import collections

from jax.extend.core import Var

from jdml.compiler.step_passes.overlap.layer_exchanges import find_layer_scan
from jdml.runtime.warn import warn_once_per_job
from jdml.runtime.warning_categories import PerformanceWarning
from jdml.sharding.paths import leaves_with_paths
from jdml.step.build.gradients.interface import GradientInputs, Gradients
from jdml.step.build.gradients.per_worker import WorkerGradient
from jdml.tracing.call import trace_call
from jdml.tracing.inlining import InlinedJaxpr
from jdml.tracing.interpret import evaluate, is_plain_call
from jdml.tracing.primitives import OpKind, get_op_kind
from jdml.tracing.walk import get_shape, walk_equations

_LAYER_DIM = 1  # after the worker dim


class InBackwardGradient(WorkerGradient):
    """The workers' gradients, with the ``stacks`` of all scans."""

    def __call__(self, inputs: GradientInputs) -> Gradients:
        traced = trace_call(super().__call__, inputs)
        if all(get_op_kind(x) is not OpKind.SCAN for x in walk_equations(traced.jaxpr)):
            raise ValueError(
                "make_step(in_backward=...): the loss does not scan over layers, so their "
                "gradients cannot be exchanged during the backward pass. Use jax.lax.scan, as "
                "jdml.models.Transformer does, or put the exchange into tx."
            )
        program = InlinedJaxpr(traced.jaxpr, is_plain_call)
        paths_by_scan = collections.defaultdict(set)
        for path, gradient in leaves_with_paths(traced.rebuild(program.outputs).gradients):
            if not isinstance(gradient, Var) or len(get_shape(gradient)) <= _LAYER_DIM:
                continue
            if scan := find_layer_scan(program.equations, {gradient: _LAYER_DIM}):
                paths_by_scan[scan].add(path)
        if not paths_by_scan:
            warn_once_per_job(
                "make_step(in_backward=...): the gradients are exchanged after the backward pass, "
                "because no scan computes them layer by layer. Move the scan over layers out of "
                "other loops and of shard_map, and leave out mapping=.",
                PerformanceWarning,
            )
        result: Gradients = traced.rebuild(evaluate(traced.jaxpr, traced.inputs))
        return result.replace(stacks=tuple(map(frozenset, paths_by_scan.values())))
