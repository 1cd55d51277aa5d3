"""The gradient call, a primitive that postpones differentiation until ``jdml.jit`` has a plan::

    *grads, loss, *aux = jdml_gradient[loss=TracedLoss](*params, *closed_over)

The loss is not a nested jaxpr, so the passes that rewrite the rest of the step do not enter it. If
the call is transformed, as by ``vmap`` or a second ``grad``, it becomes JAX's ordinary gradient.
"""

import contextlib
import dataclasses
import functools
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Self

import jax
import jax.numpy as jnp
from jax.extend.core import Jaxpr, JaxprEqn, Primitive
from jax.interpreters import ad, batching, mlir

from jdml.sharding.constrain import manual_axes
from jdml.sharding.user_mesh.replay import HiddenJaxpr
from jdml.tracing.interpret import evaluate, trace_replacement
from jdml.tracing.primitives import GRADIENT_CALL
from jdml.tracing.walk import describe_location, rewrite_jaxpr, walk_equations

FlatFunction = Callable[..., list[Any]]
"""A function from arrays to a list of arrays."""

_OUTSIDE_STEP = None
_INSIDE_LOSS = False
# One of these two values, or else the manual mesh axes with which the recording of a step began.
# It is part of JAX's cache keys, so a jitted function is traced again for each value.
_recording_state = jax.make_user_context(_OUTSIDE_STEP)


def recording(is_on: bool) -> contextlib.AbstractContextManager[None]:
    """Returns a context in which ``jdml.grad`` emits gradient calls, or uses JAX's gradient."""
    if is_on:
        return _recording_state(manual_axes())
    if is_in_step():
        return _recording_state(_INSIDE_LOSS)
    return _recording_state(_OUTSIDE_STEP)


def is_recording() -> bool:
    """Checks whether to emit gradient calls; never in a ``shard_map`` of the user's."""
    # Such a shard_map adds manual axes to those with which the recording began.
    return bool(_recording_state.value == manual_axes())


def is_in_step() -> bool:
    """Checks whether ``jdml.jit`` is tracing the caller."""
    return _recording_state.value is not _OUTSIDE_STEP


@dataclasses.dataclass(frozen=True, eq=False, repr=False)
class TracedLoss(HiddenJaxpr):
    """A loss, with the arrays that it closes over turned into arguments.

    Attributes:
      jaxpr: Maps ``(*params, *closed_over)`` to ``(loss, *aux)``.
      num_params: The number of leading arguments that are differentiated.
      paths: The path of each of them within its argument of the user's loss.
      updates: For each result that is the new value of an NNX variable or a Ref, its index and that
        of the argument with the old value, or None if the loss does not read it.
    """

    jaxpr: Jaxpr
    num_params: int
    paths: tuple[str, ...] = ()
    updates: tuple[tuple[int, int | None], ...] = ()

    def __repr__(self) -> str:
        return f"TracedLoss(num_params={self.num_params})"

    def map_jaxpr(self, function: Callable[[Jaxpr], Jaxpr]) -> Self:
        return dataclasses.replace(self, jaxpr=function(self.jaxpr))

    def evaluate(self, *operands: Any) -> list[Any]:
        """Returns ``[loss, *aux]``."""
        return [jnp.asarray(output) for output in evaluate(self.jaxpr, operands)]

    def differentiate(self, *operands: Any) -> list[Any]:
        """Returns ``[*grads, loss, *aux]``, without any rewrite."""
        params = operands[: self.num_params]
        closed_over = operands[self.num_params :]

        def loss(params: Sequence[Any]) -> tuple[jax.Array, list[Any]]:
            outputs = self.evaluate(*params, *closed_over)
            return outputs[0], outputs

        grads, outputs = jax.grad(loss, has_aux=True)(params)
        return [*grads, *outputs]


def find_gradient_calls(jaxpr: Jaxpr) -> list[JaxprEqn]:
    """Returns the gradient calls in program order, including those in loops and nested calls."""
    return [equation for equation in walk_equations(jaxpr) if equation.primitive is gradient_p]


def locate_gradient_call(call: JaxprEqn) -> str:
    """Returns the call's ``file:line``. For ``jit(grad(f))``, that is the last line of ``f``."""
    return describe_location(*call.params["loss"].jaxpr.eqns, call)


def replace_gradient_calls(
    jaxpr: Jaxpr, get_function: Callable[[TracedLoss], FlatFunction | None]
) -> Jaxpr:
    """Replaces each gradient call with a ``jit`` of ``get_function(loss)``, unless that is None."""

    @functools.cache  # A jitted function that is called twice has its equations listed twice.
    def replace(equation: JaxprEqn) -> list[JaxprEqn]:
        if equation.primitive is not gradient_p:
            return [equation]
        function = get_function(equation.params["loss"])
        if function is None:
            return [equation]

        def gradient(*operands: Any) -> list[Any]:
            # The replacement must define each result itself, instead of forwarding an operand.
            operand_ids = set(map(id, operands))
            results = list(function(*operands))
            for index, result in enumerate(results):
                if id(result) in operand_ids:
                    results[index] = jnp.copy(result)
            return results

        return trace_replacement(jax.jit(gradient), equation)

    return rewrite_jaxpr(jaxpr, replace)


def replace_losses(step: Jaxpr, losses: Mapping[TracedLoss, TracedLoss]) -> Jaxpr:
    """Gives the gradient calls these new losses."""

    @functools.cache  # All calls of a jitted function keep sharing one equation.
    def replace(equation: JaxprEqn) -> list[JaxprEqn]:
        if equation.primitive is not gradient_p or equation.params["loss"] not in losses:
            return [equation]
        loss = losses[equation.params["loss"]]
        effects = equation.effects | loss.jaxpr.effects
        return [equation.replace(params={"loss": loss}, effects=effects)]

    return rewrite_jaxpr(step, replace)


def _differentiate(*operands: Any, loss: TracedLoss) -> list[Any]:
    return loss.differentiate(*operands)


def _abstract_eval(*operands: Any, loss: TracedLoss) -> tuple[list[Any], Any]:
    gradient_types = operands[: loss.num_params]
    return [*gradient_types, *loss.jaxpr.out_avals], loss.jaxpr.effects


def _batching_rule(
    axis: Any, operands: Sequence[Any], dims: Sequence[int | None], *, loss: TracedLoss
) -> tuple[list[Any], list[int]]:
    mapped = jax.vmap(loss.differentiate, tuple(dims), axis_name=axis.name, axis_size=axis.size)
    results = mapped(*operands)
    return results, [0] * len(results)


def _jvp_rule(primals: Sequence[Any], tangents: Sequence[Any], *, loss: TracedLoss) -> Any:
    # Operands without a tangent stay constants: a zero times an infinite derivative would be NaN.
    active_primals = {}
    active_tangents = {}
    for index, tangent in enumerate(tangents):
        if not isinstance(tangent, ad.Zero):
            active_primals[index] = primals[index]
            active_tangents[index] = tangent

    def differentiate(active: dict[int, Any]) -> list[Any]:
        operands = [active.get(index, primal) for index, primal in enumerate(primals)]
        return loss.differentiate(*operands)

    return jax.jvp(differentiate, (active_primals,), (active_tangents,))


gradient_p = Primitive(GRADIENT_CALL)
gradient_p.multiple_results = True
gradient_p.def_impl(_differentiate)
gradient_p.def_effectful_abstract_eval(_abstract_eval)
mlir.register_lowering(gradient_p, mlir.lower_fun(_differentiate))
batching.fancy_primitive_batchers[gradient_p] = _batching_rule
ad.primitive_jvps[gradient_p] = _jvp_rule
