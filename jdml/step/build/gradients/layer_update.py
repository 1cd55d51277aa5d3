"""Applies an elementwise optimizer to a single layer of stacked parameters.

``in_backward.py`` uses this to update a layer as soon as its gradient is known. SGD, Adam, weight
decay and clipping by value are elementwise. Clipping by norm, LAMB, Adafactor and Muon are not.
Optax does not expose this property, so the update of all parameters is traced, and the jaxpr is
replayed on one layer's slices::

    traced:   m = 0.9 * m + g;          w = w - lr * m
    replayed: m_i = 0.9 * m[i] + g_i;   w_i = w[i] - lr * m_i

Masks, schedules and shape-dependent constants are therefore the same as in the full update.

Only elementwise primitives, broadcasts of scalars, and calls are replayed. The output of any other
primitive is unknown. If an updated leaf depends on an unknown value, ``LayerUpdate.written`` is
empty, and the caller updates the stack after the backward pass.
"""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.extend.core import Jaxpr, JaxprEqn

from jdml.compiler.step_passes.overlap.delayed_loop import get_layer
from jdml.step.build.gradients.backward_scan import IndexedLeaves
from jdml.tracing.interpret import bind, interpret
from jdml.tracing.primitives import OpKind, get_op_kind
from jdml.tracing.walk import get_bodies, get_shape

UpdateFn = Callable[[IndexedLeaves, IndexedLeaves, jax.Array], IndexedLeaves]
"""``(state, gradients, loss) -> state``; each gradient is keyed by its parameter's leaf index."""


class _LayerValue(NamedTuple):
    """The value of a jaxpr variable for one layer.

    Attributes:
      array: A scalar or one layer's slice; None if it cannot be computed from a single layer.
      uses_gradient: Whether the value depends on the gradients of the stack.
    """

    array: Any
    uses_gradient: bool = False


class LayerUpdate:
    """An update of the training state, restricted to one layer.

    Args:
      update: The update of all parameters.
      state: Parameters and the optimizer's state before the step.
      trained: Positions of all parameters that have gradients.
      stack: Positions of the parameters that belong to the stack of layers.

    Attributes:
      written: Positions of the leaves that depend on the gradients of the stack; ``()`` if one of
        them needs more than its own layer.
    """

    def __init__(
        self, update: UpdateFn, state: IndexedLeaves, trained: Sequence[int], stack: Sequence[int]
    ) -> None:
        self._state, self._trained = state, sorted(trained)
        self._num_layers = len(state[stack[0]])
        self._traced = jax.make_jaxpr(update)(state, {n: state[n] for n in trained}, jnp.zeros(()))
        # A dry run on layer 0 shows which leaves change, and whether all of them can be computed.
        slices = jax.eval_shape(
            lambda: self.update_layer({}, get_layer({n: state[n] for n in stack}, 0), 0)
        )
        # The new leaves leave the backward pass as cotangents, which must be floats.
        is_supported = all(
            x is not None and jnp.issubdtype(x.dtype, jnp.floating) and x.dtype == state[n].dtype
            for n, x in slices.items()
        )
        self.written = tuple(slices) if is_supported else ()

    def update_layer(
        self, stacked: IndexedLeaves, gradients: IndexedLeaves, index: jax.Array | int
    ) -> IndexedLeaves:
        """Returns layer ``index`` of the updated leaves, whose old values are in ``stacked``."""
        positions = sorted(self._state)
        args = [self._slice_input(stacked.get(n, self._state[n]), index) for n in positions]
        args += [_LayerValue(gradients.get(n), n in gradients) for n in self._trained]
        # The last argument is the loss, which counts as unknown, like gradients outside the stack.
        results = self._evaluate(self._traced, [*args, _LayerValue(None)], index)
        return {n: x.array for n, x in zip(positions, results, strict=True) if x.uses_gradient}

    def _slice_input(self, x: Any, index: jax.Array | int) -> _LayerValue:
        if jnp.ndim(x) == 0:
            return _LayerValue(x)
        return _LayerValue(get_layer(x, index) if len(x) == self._num_layers else None)

    def _evaluate(
        self, traced: Jaxpr, args: list[_LayerValue], index: jax.Array | int
    ) -> list[_LayerValue]:
        def rule(equation: JaxprEqn, inputs: list[_LayerValue]) -> list[_LayerValue]:
            if get_op_kind(equation) is OpKind.CALL:
                return self._evaluate(get_bodies(equation)[0].jaxpr, inputs, index)
            output = self._apply_to_slices(equation, [x.array for x in inputs])
            uses_gradient = any(x.uses_gradient for x in inputs)
            return [_LayerValue(output, uses_gradient)] * len(equation.outvars)

        return interpret(traced, args, rule, lambda constant: self._slice_input(constant, index))

    def _apply_to_slices(self, equation: JaxprEqn, slices: list[Any]) -> Any:
        """Returns the equation's output for one layer, or None if it is unknown."""
        name = equation.primitive.name
        if any(x is None for x in slices):
            return None
        if name == "broadcast_in_dim" and not get_shape(equation.invars[0]):
            shape = equation.params["shape"]
            return (
                jax.lax.broadcast(slices[0], shape[1:])
                if shape[:1] == (self._num_layers,)
                else None
            )
        is_elementwise = get_op_kind(equation) is OpKind.ELEMENTWISE and len(equation.outvars) == 1
        return bind(equation, slices, equation.params)[0] if is_elementwise else None
