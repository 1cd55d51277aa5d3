"""Applies an optimizer to one of several stacked layers, if its result allows this.

SGD, Adam, weight decay and clipping by value treat each element separately. Clipping by a norm,
LAMB, Adafactor and Muon do not. An Optax transformation does not tell which kind it is, so its
update of all parameters is traced, and the traced operations are repeated for one row. Masks,
schedules and constants that depend on shapes are therefore those of the whole update.
"""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn

from jdml.tracing.interpret import bind, interpret
from jdml.tracing.primitives import OpKind, get_op_kind
from jdml.tracing.walk import AnyJaxpr, get_bodies, get_shape
from jdml.train.step.layers.backward_scan import IndexedLeaves, get_layer

UpdateFn = Callable[[IndexedLeaves, IndexedLeaves, jax.Array], IndexedLeaves]
"""``(state, gradients, loss) -> state``; a gradient has the position of its parameter."""


class _LayerValue(NamedTuple):
    """A scalar, a row of a stacked array, or None if it cannot be computed from one layer."""

    array: Any
    uses_gradient: bool = False


class LayerUpdate:
    """An update of the training state, restricted to one layer.

    Args:
      update: The update of all parameters.
      state: Parameters and the optimizer's state before the step.
      trained: Positions of all parameters that have gradients.
      stack: Positions of those that belong to the stack of layers.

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
        rows = jax.eval_shape(
            lambda: self.update_layer({}, get_layer({n: state[n] for n in stack}, 0), 0)
        )
        # The new leaves leave the backward pass as cotangents, which must be floats.
        possible = all(
            x is not None and jnp.issubdtype(x.dtype, jnp.floating) and x.dtype == state[n].dtype
            for n, x in rows.items()
        )
        self.written = tuple(rows) if possible else ()

    def update_layer(
        self, stacked: IndexedLeaves, gradients: IndexedLeaves, index: jax.Array | int
    ) -> IndexedLeaves:
        """New rows of the written leaves, whose current values are in ``stacked``."""
        places = sorted(self._state)
        args = [self._slice_input(stacked.get(n, self._state[n]), index) for n in places]
        args += [_LayerValue(gradients.get(n), n in gradients) for n in self._trained]
        results = self._evaluate(self._traced, [*args, _LayerValue(None)], index)
        return {n: x.array for n, x in zip(places, results, strict=True) if x.uses_gradient}

    def _slice_input(self, x: Any, number: jax.Array | int) -> _LayerValue:
        if jnp.ndim(x) == 0:
            return _LayerValue(x)
        return _LayerValue(get_layer(x, number) if len(x) == self._num_layers else None)

    def _evaluate(
        self, traced: AnyJaxpr, args: list[_LayerValue], number: jax.Array | int
    ) -> list[_LayerValue]:
        def rule(equation: JaxprEqn, inputs: list[_LayerValue]) -> list[_LayerValue]:
            if get_op_kind(equation) is OpKind.CALL:
                return self._evaluate(get_bodies(equation)[0].jaxpr, inputs, number)
            row = self._apply_to_slices(equation, [x.array for x in inputs])
            return [_LayerValue(row, any(x.uses_gradient for x in inputs))] * len(equation.outvars)

        return interpret(traced, args, rule, lambda constant: self._slice_input(constant, number))

    def _apply_to_slices(self, equation: JaxprEqn, slices: list[Any]) -> Any:
        name = equation.primitive.name
        if any(row is None for row in slices):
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
