"""Evaluates a training step that was traced for separate layers on stacks of these layers.

A pipeline stores the corresponding weights of all layers in one array (a *stack*) that is sharded
over the stages, but the optimizer expects one array per layer. ``StateStacker`` therefore traces
the step with separate layers, and this interpreter replays the jaxpr. An operation on one layer is
vmapped over the entire stack and memoized, so the other layers usually reuse its result::

    traced:    w0 = w0 - lr * g0;  w1 = w1 - lr * g1
    evaluated: W = vmap(sub)(W, vmap(mul)(lr, G))

Each traced operation keeps its meaning, so this works for any optimizer: a weight decay mask sees
the model's original paths and ranks, and LAMB or Muon act per layer. No data leaves its stage.

The fallback is to slice the layers out of their stacks. It applies to operations that combine
several layers (such as the scalar sums of a global norm), to ``shard_map``, to opaque primitives,
and to operations with effects.
"""

import dataclasses
import functools
from collections.abc import Callable, Collection, Hashable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import Jaxpr, JaxprEqn
from jax.sharding import PartitionSpec as P

from jdml.compiler.stages.stacked_weights import StackedWeight, stack_p, unstack_p
from jdml.tracing.interpret import bind, interpret, use_source_info
from jdml.tracing.primitives import OpKind, get_op_kind, get_primitive_name, has_effects
from jdml.tracing.signature import digest_constant, equation_signature
from jdml.tracing.walk import get_bodies, get_shape


class LayerSlice(NamedTuple):
    """A lazy reference to one layer of an array ``[chunks, stages, layers per chunk, ...]``."""

    array: jax.Array
    stack: StackedWeight
    layer: int


class StackInterpreter:
    """A jaxpr interpreter whose values are arrays or ``LayerSlice``s.

    Args:
      stacks: The stacks of parameters that stay stacked, and whose gradients therefore do too.
    """

    def __init__(self, stacks: Collection[StackedWeight]) -> None:
        self._stacks = {stack.paths: stack for stack in stacks}
        # Maps an operation and its operands to (operands, results). An entry keeps its operands
        # alive, so that their ids stay unique.
        self._cache: dict[Hashable, tuple[Any, list[Any]]] = {}
        # The arrays that were sliced out of stacks, or computed from such arrays, by id.
        self._unstacked: dict[int, Any] = {}
        self._signatures: dict[int, Hashable] = {}

    def evaluate(self, jaxpr: Jaxpr, arguments: Sequence[Any]) -> list[Any]:
        """Returns the jaxpr's outputs, each an array or a ``LayerSlice``."""
        return interpret(jaxpr, arguments, self._apply, lambda constant: constant)

    def to_stack(self, stack: StackedWeight, values: Sequence[Any]) -> jax.Array:
        """Builds a stacked array from one value per layer, with zeros as padding."""
        assignment = stack.division
        if not all(
            isinstance(x, LayerSlice) and (x.stack.division, x.layer) == (assignment, layer)
            for layer, x in enumerate(values)
        ):
            return stack.join(*map(self.to_array, values))
        arrays = {id(x.array): x.array for x in values}
        # With equally many layers in every chunk, there is no padding to reset to zero.
        if len(arrays) == 1 and assignment.equal:
            return values[0].array
        # Select each layer from its array. The arrays differ if the layers went through different
        # operations, as with per-layer learning rates.
        result = jnp.zeros_like(values[0].array)
        for array in arrays.values():
            mask = assignment.arrange(np.array([x.array is array for x in values]))
            result = jnp.where(mask.reshape(mask.shape + (1,) * (array.ndim - 3)), array, result)
        return result

    def to_array(self, value: Any) -> Any:
        """Slices a ``LayerSlice`` out of its stack; returns any other value unchanged."""
        if not isinstance(value, LayerSlice):
            return value
        array, stack, layer = value
        # The first 3 dims index the layers. The weight's spec does not fit a reduced array, such as
        # a norm, so that array is replicated.
        is_like_weight = array.ndim - 3 == len(stack.unstacked_spec) and 1 not in array.shape[3:]
        stack = stack if is_like_weight else dataclasses.replace(stack, unstacked_spec=P())
        sliced = self._memoize("split", [array], lambda: stack.split(array))[layer]
        self._unstacked[id(sliced)] = sliced
        return sliced

    def _apply(self, equation: JaxprEqn, operands: list[Any]) -> list[Any]:
        """Evaluates one equation by the first rule that applies.

        1. The pipeline's stack and unstack primitives convert between slices and their stack.
        2. An equation without ``LayerSlice`` operands runs on ordinary arrays.
        3. Sharding constraints are dropped, calls are inlined, and a pure ``cond`` with an
           ordinary index becomes a select.
        4. The fallback cases of the module docstring slice their layers out of the stacks.
        5. Anything else is vmapped over the stacks.
        """
        kind = get_op_kind(equation)
        if equation.primitive is stack_p:
            first, stack = operands[0], equation.params["stack"]
            is_stored = stack.paths in self._stacks and all(
                isinstance(x, LayerSlice) and x.array is first.array and x.layer == layer
                for layer, x in enumerate(operands)
            )
            return [first.array if is_stored else self.to_stack(stack, operands)]
        if equation.primitive is unstack_p and equation.params["stack"].paths in self._stacks:
            stack = self._stacks[equation.params["stack"].paths]
            return [LayerSlice(operands[0], stack, i) for i in range(stack.division.num_layers)]
        slices = [x for x in operands if isinstance(x, LayerSlice)]
        if not slices:
            return self._apply_to_arrays(equation, operands)
        if get_primitive_name(equation) == "sharding_constraint":
            return operands  # the spec applies only to unstacked layers
        if kind is OpKind.CALL:  # the step has been differentiated, so a call is just its body
            with use_source_info(equation):
                return self.evaluate(get_bodies(equation)[0].jaxpr, operands)
        if (
            kind is OpKind.COND
            and not has_effects(equation)
            and not isinstance(operands[0], LayerSlice)
        ):
            with use_source_info(equation):
                branches = [self.evaluate(x, operands[1:]) for x in equation.params["branches"]]
            cases = zip(equation.outvars, *branches, strict=True)
            return [self._select(operands[0], result.aval, values) for result, *values in cases]
        is_one_layer = len({(x.stack.division, x.layer) for x in slices}) == 1
        # Once a scalar sum over the layers has left the stacks, it continues outside them.
        is_scalar = not any(map(get_shape, equation.outvars))
        extends_reduction = is_scalar and any(id(x) in self._unstacked for x in operands)
        if (
            not is_one_layer
            or extends_reduction
            or kind in (OpKind.SHARD_MAP, OpKind.OPAQUE)
            or equation.effects
        ):
            return self._apply_to_arrays(equation, [self.to_array(x) for x in operands])
        return self._apply_to_stacks(equation, operands, slices[0])

    def _apply_to_arrays(self, equation: JaxprEqn, operands: list[Any]) -> list[Any]:
        """Evaluates an equation on ordinary arrays, with memoization.

        Identical equations return the same objects, so the per-layer operations that consume them
        get identical cache keys too.
        """
        if get_op_kind(equation) is OpKind.SHARD_MAP or equation.effects:
            return bind(equation, operands)
        results = self._memoize(
            self._get_signature(equation), operands, lambda: bind(equation, operands)
        )
        if any(id(x) in self._unstacked for x in operands):
            self._unstacked |= {id(x): x for x in results}
        return results

    def _apply_to_stacks(
        self, equation: JaxprEqn, operands: list[Any], like: LayerSlice
    ) -> list[LayerSlice]:
        """Vmaps an equation over full stacks, and returns the slices for the layer of ``like``."""
        in_axes = tuple(0 if isinstance(x, LayerSlice) else None for x in operands)
        arrays = [x.array if isinstance(x, LayerSlice) else x for x in operands]

        def compute() -> list[Any]:
            function = lambda *xs: bind(equation, xs)  # noqa: E731
            for _ in like.stack.leading_shape:
                function = jax.vmap(function, in_axes)
            return function(*arrays)

        results = self._memoize((self._get_signature(equation), in_axes), arrays, compute)
        return [like._replace(array=x) for x in results]

    def _select(self, index: Any, aval: Any, cases: Sequence[Any]) -> Any:
        """Picks one of the outputs of a ``cond``'s branches, all of which were evaluated."""
        (selected,) = self.evaluate(
            _make_select_jaxpr(jax.typeof(index), aval, len(cases)), [index, *cases]
        )
        return selected

    def _get_signature(self, equation: JaxprEqn) -> Hashable:
        if id(equation) not in self._signatures:
            self._signatures[id(equation)] = equation_signature(equation)
        return self._signatures[id(equation)]

    def _memoize(
        self, operation: Hashable, operands: Sequence[Any], compute: Callable[[], list[Any]]
    ) -> list[Any]:
        # Arrays are compared by identity, and concrete scalars by value.
        key = operation, *(id(x) if np.ndim(x) else digest_constant(x) for x in operands)
        if key not in self._cache:
            self._cache[key] = operands, compute()
        return self._cache[key][1]


@functools.cache
def _make_select_jaxpr(index: Any, case: Any, num_cases: int) -> Jaxpr:
    return jax.make_jaxpr(jax.lax.select_n)(index, *[case] * num_cases)
