"""``jdml.value_and_grad`` and ``jdml.grad``, which show ``jdml.jit`` the losses of a step."""

import functools
import sys
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from flax import nnx
from jax.extend.core import ClosedJaxpr

from jdml._internals.graphs import apply_structure
from jdml._internals.tracing import is_only_staged
from jdml._typing import PyTree
from jdml.custom_step.gradient_call import TracedLoss, gradient_p, is_recording, recording
from jdml.rewrite.calls import find_changed_variables
from jdml.sharding.jit_leaves import (
    NodeTracker,
    StaticLeaf,
    hide_nodes,
    is_node,
    is_static,
    list_nodes,
    restore_leaves,
)
from jdml.sharding.paths import holds_modules, leaves_with_paths
from jdml.tracing.call import replace_leaves, trace_call
from jdml.tracing.custom_derivatives import trace_custom_derivative
from jdml.tracing.trace_cache import has_user_derivative
from jdml.tracing.walk import is_float, walk_equations

Argnums = int | nnx.DiffState | Sequence[int | nnx.DiffState]


def value_and_grad(
    fun: Callable[..., Any], argnums: Argnums = 0, has_aux: bool = False, *, allow_int: bool = False
) -> Callable[..., tuple[Any, Any]]:
    """Returns a function that evaluates both ``fun`` and its gradient.

    It replaces ``jax.value_and_grad``, ``nnx.value_and_grad`` and ``eqx.filter_value_and_grad``,
    and has their results. Inside :func:`jdml.jit`, the loss also gets the step's fused attention,
    rematerialization, gradient accumulation, precision and codec.

    Examples:
      >>> import jdml
      >>> loss, grads = jdml.value_and_grad(lambda w, x: (w * x) ** 2)(3.0, 2.0)
      >>> print(loss, grads)
      36.0 24.0

    Args:
      fun: Returns a scalar loss. It may close over the batch and over other networks, and may
        update the variables of NNX objects among its arguments.
      argnums: The positions of the arguments to differentiate. For an NNX module the gradient is
        that of its ``nnx.Param`` variables, unless an ``nnx.DiffState`` selects others. For an
        Equinox module it is that of its floating-point arrays.
      has_aux: Whether ``fun`` returns ``(loss, aux)``.
      allow_int: As for ``jax.grad``.

    Returns:
      A function with the arguments of ``fun`` that returns ``(loss, grads)``, or with ``has_aux``
      ``((loss, aux), grads)``.
    """
    selectors = list(argnums) if isinstance(argnums, Sequence) else [argnums]

    @functools.wraps(fun)
    def call(*args: Any, **kwargs: Any) -> tuple[Any, Any]:
        loss = _PureLoss(fun, args, kwargs, selectors, has_aux)
        result = _record_gradient(loss) if is_recording() else None
        if result is None:
            with recording(False):
                result = jax.value_and_grad(loss, has_aux=True, allow_int=allow_int)(loss.params)
        (value, (aux, changed)), grads = result
        loss.update_nodes(changed)
        grads = tuple(grads) if isinstance(argnums, Sequence) else grads[0]
        aux = restore_leaves(aux, loss.nodes)
        return ((value, aux) if has_aux else value), grads

    return call


def grad(
    fun: Callable[..., Any], argnums: Argnums = 0, has_aux: bool = False, *, allow_int: bool = False
) -> Callable[..., Any]:
    """Returns a function that evaluates the gradient of ``fun``; see :func:`value_and_grad`.

    With ``has_aux``, that function returns ``(grads, aux)``.
    """
    differentiate = value_and_grad(fun, argnums, has_aux, allow_int=allow_int)

    @functools.wraps(fun)
    def call(*args: Any, **kwargs: Any) -> Any:
        value, grads = differentiate(*args, **kwargs)
        return (grads, value[1]) if has_aux else grads

    return call


class _PureLoss:
    """One call of a loss, as a function ``params -> (loss, (aux, changed NNX variables))``.

    Attributes:
      params: For each differentiated argument, a pytree with the structure of its gradient.
      nodes: The NNX objects among the arguments.
    """

    def __init__(
        self,
        fun: Callable[..., Any],
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        selectors: Sequence[int | nnx.DiffState],
        has_aux: bool,
    ) -> None:
        self._fun, self._has_aux, self._keywords = fun, has_aux, list(kwargs)
        self._values = [*args, *kwargs.values()]
        positions = [x.argnum if isinstance(x, nnx.DiffState) else x for x in selectors]
        if any(not -len(args) <= i < len(args) for i in positions):
            raise TypeError(
                f"jdml.value_and_grad: argnums selects {positions}, but the loss was called with "
                f"{len(args)} positional arguments; pass the differentiated ones by position."
            )
        self._positions = [i % len(args) for i in positions]
        seen: set[int] = set()
        self.params = [
            _select_params(args[i], getattr(selector, "filter", nnx.Param), seen)
            for i, selector in zip(self._positions, selectors, strict=True)
        ]
        self.nodes = {
            position: list_nodes(value)
            for position, value in enumerate(self._values)
            if holds_modules(value) or isinstance(value, nnx.Variable)
        }

    def __call__(self, params: list[PyTree]) -> tuple[Any, tuple[Any, nnx.State]]:
        # NNX lets only the trace that created a variable change it, so the loss gets copies.
        copies, values = nnx.merge(*nnx.split(self.nodes), copy=True), list(self._values)
        for position, nodes in copies.items():
            slots = hide_nodes(values[position], self.nodes[position])
            values[position] = restore_leaves(slots, nodes)
        for position, tree in zip(self._positions, params, strict=True):
            values[position] = _insert_params(values[position], tree, position in copies)
        variables = nnx.state(copies)
        before = jax.tree.map(lambda x: x, variables)
        tracker = NodeTracker("jdml.value_and_grad", copies)
        num_positional = len(values) - len(self._keywords)
        kwargs = dict(zip(self._keywords, values[num_positional:], strict=True))
        result = self._fun(*values[:num_positional], **kwargs)
        if self._has_aux != (isinstance(result, tuple | list) and len(result) == 2):
            expected = "a pair (loss, aux)" if self._has_aux else "only the loss"
            raise TypeError(
                f"jdml.value_and_grad: with has_aux={self._has_aux}, the function must return "
                f"{expected}. Change has_aux, or what it returns."
            )
        value, aux = result if self._has_aux else (result, None)
        self._new_structure, aux = tracker.finish(aux)
        after = nnx.state(copies)
        if self._new_structure is None:
            return value, (aux, find_changed_variables(before, after))
        # Unchanged weights must not become results of the loss, so their paths stand for them.
        paths = _find_unchanged_variables(before, variables)
        return value, (aux, nnx.map_state(lambda _, x: paths.get(id(x), x), after))

    def update_nodes(self, changed: nnx.State) -> None:
        """Applies the changes that the last call has made to its copies of the NNX objects."""
        if self._new_structure is None:
            nnx.update(self.nodes, changed)
            return
        own = dict(nnx.to_flat_state(nnx.state(self.nodes)))
        state = nnx.map_state(lambda _, x: own[x.value] if is_static(x) else x, changed)
        apply_structure(self.nodes, self._new_structure, state)


def _find_unchanged_variables(before: nnx.State, variables: nnx.State) -> dict[int, StaticLeaf]:
    """Returns id → path for the variables with the arrays and metadata of their earlier copies."""

    def identify(variable: Any) -> tuple[Any, list[int]]:
        arrays, structure = jax.tree.flatten(variable)
        return structure, list(map(id, arrays))

    copies = dict(nnx.to_flat_state(before))
    return {
        id(variable): StaticLeaf(path)
        for path, variable in nnx.to_flat_state(variables)
        if identify(variable) == identify(copies[path])
    }


def _is_equinox_module(x: Any) -> bool:
    return isinstance(x, getattr(sys.modules.get("equinox"), "Module", ()))


def _is_model(x: Any) -> bool:
    return is_node(x) or _is_equinox_module(x)


def _select_params(argument: PyTree, nnx_filter: Any, seen: set[int]) -> PyTree:
    """Replaces each NNX or Equinox module in an argument with the part that gets a gradient.

    ``seen`` collects the ids of the selected variables; a shared one belongs to its first module.
    """

    def select(x: Any) -> PyTree:
        if _is_equinox_module(x):
            equinox = sys.modules["equinox"]
            return equinox.filter(x, equinox.is_inexact_array)
        if not isinstance(x, nnx.Pytree):
            return x
        state = nnx.state(x, nnx.All(nnx_filter, lambda _, variable: id(variable) not in seen))
        seen.update(map(id, list_nodes(state)))
        return state

    return jax.tree.map(select, argument, is_leaf=_is_model)


def _insert_params(argument: PyTree, params: PyTree, has_copied_nodes: bool) -> PyTree:
    """Reverses :func:`_select_params`. Copied NNX objects are updated in place."""

    def insert(x: Any, selected: PyTree) -> Any:
        if _is_equinox_module(x):
            return sys.modules["equinox"].combine(selected, x)
        if has_copied_nodes and is_node(x):
            nnx.update(x, selected)
            return x
        return selected

    return jax.tree.map(insert, argument, params, is_leaf=_is_model)


def _record_gradient(loss: _PureLoss) -> tuple[Any, PyTree] | None:
    """Emits a gradient call, and returns what ``jax.value_and_grad(loss, has_aux=True)`` would.

    Returns None if JAX must differentiate the loss immediately, or raise an error about it.
    """
    params, structure = jax.tree.flatten(loss.params)
    if not params or not all(is_only_staged(x) and is_float(x) for x in params):
        return None
    with recording(False):  # A gradient inside the loss, as in a penalty, is part of that loss.
        traced = trace_call(loss, loss.params)
    jaxpr = traced.jaxpr
    value = traced.rebuild(jaxpr.out_avals)[0]
    if not isinstance(value, jax.core.ShapedArray) or value.shape:
        return None
    if not jnp.issubdtype(value.dtype, jnp.floating) or not _can_differentiate_later(jaxpr):
        return None
    is_traced = [isinstance(x, jax.core.Tracer) for x in jaxpr.consts]
    closed_over = [x for x in jaxpr.consts if isinstance(x, jax.core.Tracer)]

    def without_closure(params: list[Any], closed_over: list[Any]) -> list[Any]:
        constants = replace_leaves(jaxpr.consts, is_traced, closed_over)
        return jax.core.eval_jaxpr(jaxpr.jaxpr, constants, *params)

    paths = tuple(path for tree in loss.params for path, _ in leaves_with_paths(tree))
    recorded = TracedLoss(jax.make_jaxpr(without_closure)(params, closed_over), len(params), paths)
    results = gradient_p.bind(*params, *closed_over, loss=recorded)
    grads, outputs = results[: len(params)], results[len(params) :]
    return traced.rebuild(outputs), jax.tree.unflatten(structure, grads)


def _can_differentiate_later(jaxpr: ClosedJaxpr) -> bool:
    """Checks that a loss needs nothing from the current trace except its closed-over arrays.

    A custom derivative is Python code that runs only under ``grad``, and may close over a tracer.
    """
    if any(isinstance(x, jax.Ref) for x in jaxpr.consts):
        return False
    for equation in filter(has_user_derivative, walk_equations(jaxpr)):
        rule = trace_custom_derivative(equation)
        constants = (*rule.forward.consts, *rule.backward.consts) if rule else ()
        if rule is None or any(isinstance(x, jax.core.Tracer) for x in constants):
            return False
    return True
