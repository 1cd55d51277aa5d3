"""The gradient of ``make_step(in_backward=)``, which the workers exchange layer by layer.

It is the gradient of each worker, and also tells the exchange which gradients a scan has stacked.
The pass ``layer_updates`` then moves their exchange and their update into that scan.
"""

import collections
import dataclasses
from typing import Any

import optax
from jax.extend.core import Var

from jdml.communicate import Wire
from jdml.compiler.step_passes.overlap.layer_exchanges import find_layer_scan
from jdml.sharding.paths import leaves_with_paths
from jdml.step.build.gradients.interface import GradientInputs, Gradients
from jdml.step.build.gradients.per_worker import WorkerGradient
from jdml.tracing.call import trace_call
from jdml.tracing.inlining import InlinedJaxpr
from jdml.tracing.interpret import evaluate, is_plain_call
from jdml.tracing.primitives import OpKind, get_op_kind
from jdml.tracing.walk import get_shape, walk_equations

_LAYER_DIM = 1  # after the worker dim


def chain_by_layer(
    exchange: optax.GradientTransformation, tx: optax.GradientTransformation
) -> optax.GradientTransformation:
    """Returns ``optax.chain(exchange, tx)``, in which only ``exchange`` goes layer by layer."""

    def with_wire(part: Any, **changes: Any) -> optax.GradientTransformation:
        def update(*arguments: Any, wire: Wire, **others: Any) -> Any:
            wire = dataclasses.replace(wire, **changes)
            return optax.with_extra_args_support(part).update(*arguments, wire=wire, **others)

        return optax.GradientTransformationExtraArgs(part.init, update)

    return optax.chain(with_wire(exchange, in_backward=True), with_wire(tx, stacks=()))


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
        result: Gradients = traced.rebuild(evaluate(traced.jaxpr, traced.inputs))
        return result.replace(stacks=tuple(map(frozenset, paths_by_scan.values())))
