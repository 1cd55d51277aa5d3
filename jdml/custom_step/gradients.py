"""``jdml.value_and_grad`` and ``jdml.grad``, which show ``jdml.jit`` the losses of a step.

Each call first makes the loss a pure function of its parameters. Inside ``jdml.jit`` that function
is recorded in a primitive (see ``gradient_call``), to be rewritten and differentiated later.
Otherwise JAX differentiates it at once.
"""

import functools
import itertools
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
        result = None
        if is_recording():
            result = _record_gradient(loss)
        if result is None:
            with recording(False):
                result = jax.value_and_grad(loss, has_aux=True, allow_int=allow_int)(loss.params)
        (value, (aux, changed)), grads = result
        loss.update_nodes(changed)
        grads = tuple(grads) if isinstance(argnums, Sequence) else grads[0]
        if not has_aux:
            return value, grads
        return (value, restore_leaves(aux, loss.nodes)), grads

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
        outputs, grads = differentiate(*args, **kwargs)
        if not has_aux:
            return grads
        _, aux = outputs
        return grads, aux

    return call


class _PureLoss:
    """One call of a loss, as a function ``params -> (loss, (aux, changed NNX variables))``.

    Attributes:
      params: For each differentiated argument, a pytree with the structure of its gradient.
      nodes: Position → NNX objects, for the arguments that have some. Keyword arguments come last.
    """

    def __init__(
        self,
        fun: Callable[..., Any],
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        selectors: Sequence[int | nnx.DiffState],
        has_aux: bool,
    ) -> None:
        self._fun = fun
        self._has_aux = has_aux
        self._keywords = list(kwargs)
        self._arguments = [*args, *kwargs.values()]
        self._param_positions = _resolve_positions(selectors, len(args))
        self.params = []
        seen: set[int] = set()
        for position, selector in zip(self._param_positions, selectors, strict=True):
            nnx_filter = getattr(selector, "filter", nnx.Param)
            self.params.append(_select_params(args[position], nnx_filter, seen))
        self.nodes = {}
        for position, argument in enumerate(self._arguments):
            if holds_modules(argument) or isinstance(argument, nnx.Variable):
                self.nodes[position] = list_nodes(argument)

    def __call__(self, params: list[PyTree]) -> tuple[Any, tuple[Any, nnx.State]]:
        # NNX lets only the trace that created a variable change it, so the loss gets copies.
        copies = nnx.merge(*nnx.split(self.nodes), copy=True)
        arguments = self._make_arguments(copies, params)
        variables = nnx.state(copies)
        before = jax.tree.map(lambda array: array, variables)  # a snapshot that shares the arrays
        tracker = NodeTracker("jdml.value_and_grad", copies)
        value, aux = self._call_user_loss(arguments)
        self._new_structure, aux = tracker.finish(aux)
        after = nnx.state(copies)
        if self._new_structure is None:
            return value, (aux, find_changed_variables(before, after))
        # The loss has changed the objects' structure, as `sow` does, so all variables are needed.
        # Unchanged weights must not become results of the loss, so their paths stand for them.
        unchanged_paths = _find_unchanged_variables(before, variables)
        changed = nnx.map_state(
            lambda _, variable: unchanged_paths.get(id(variable), variable), after
        )
        return value, (aux, changed)

    def _make_arguments(self, copies: dict[int, list[Any]], params: list[PyTree]) -> list[Any]:
        """Returns the arguments, with these copies of their NNX objects and these parameters."""
        arguments = list(self._arguments)
        for position, copied_nodes in copies.items():
            with_placeholders = hide_nodes(arguments[position], self.nodes[position])
            arguments[position] = restore_leaves(with_placeholders, copied_nodes)
        for position, tree in zip(self._param_positions, params, strict=True):
            arguments[position] = _insert_params(arguments[position], tree, position in copies)
        return arguments

    def _call_user_loss(self, arguments: list[Any]) -> tuple[Any, Any]:
        """Returns ``(loss, aux)``, where ``aux`` is None without ``has_aux``."""
        num_positional = len(arguments) - len(self._keywords)
        kwargs = dict(zip(self._keywords, arguments[num_positional:], strict=True))
        result = self._fun(*arguments[:num_positional], **kwargs)
        is_pair = isinstance(result, tuple | list) and len(result) == 2
        if self._has_aux != is_pair:
            expected = "a pair (loss, aux)" if self._has_aux else "only the loss"
            raise TypeError(
                f"jdml.value_and_grad: with has_aux={self._has_aux}, the function must return "
                f"{expected}. Change has_aux, or what it returns."
            )
        return tuple(result) if self._has_aux else (result, None)

    def update_nodes(self, changed: nnx.State) -> None:
        """Applies the changes that the last call has made to its copies of the NNX objects."""
        if self._new_structure is None:
            nnx.update(self.nodes, changed)
            return
        originals = dict(nnx.to_flat_state(nnx.state(self.nodes)))

        def restore_unchanged(_: Any, entry: Any) -> Any:
            if is_static(entry):  # the path of an unchanged variable
                return originals[entry.value]
            return entry

        apply_structure(self.nodes, self._new_structure, nnx.map_state(restore_unchanged, changed))


def _resolve_positions(selectors: Sequence[int | nnx.DiffState], num_args: int) -> list[int]:
    """Returns the non-negative positions of the differentiated arguments."""
    positions = []
    for selector in selectors:
        positions.append(selector.argnum if isinstance(selector, nnx.DiffState) else selector)
    if not all(-num_args <= position < num_args for position in positions):
        raise TypeError(
            f"jdml.value_and_grad: argnums selects {positions}, but the loss was called with "
            f"{num_args} positional arguments; pass the differentiated ones by position."
        )
    return [position % num_args for position in positions]


def _find_unchanged_variables(before: nnx.State, variables: nnx.State) -> dict[int, StaticLeaf]:
    """Returns id → path for the variables with the arrays and metadata of their earlier copies."""

    def identify(variable: Any) -> tuple[Any, list[int]]:
        arrays, structure = jax.tree.flatten(variable)
        return structure, list(map(id, arrays))

    earlier = dict(nnx.to_flat_state(before))
    unchanged = {}
    for path, variable in nnx.to_flat_state(variables):
        if identify(variable) == identify(earlier[path]):
            unchanged[id(variable)] = StaticLeaf(path)
    return unchanged


def _is_equinox_module(node: Any) -> bool:
    # Equinox is optional. If the user has not imported it, nothing is one of its modules.
    return isinstance(node, getattr(sys.modules.get("equinox"), "Module", ()))


def _is_model(node: Any) -> bool:
    return is_node(node) or _is_equinox_module(node)


def _select_params(argument: PyTree, nnx_filter: Any, seen: set[int]) -> PyTree:
    """Replaces each NNX or Equinox module in an argument with the part that gets a gradient.

    ``seen`` collects the ids of the selected variables; a shared one belongs to its first module.
    """

    def select(node: Any) -> PyTree:
        if _is_equinox_module(node):
            equinox = sys.modules["equinox"]
            return equinox.filter(node, equinox.is_inexact_array)
        if not isinstance(node, nnx.Pytree):
            return node
        state = nnx.state(node, nnx.All(nnx_filter, lambda _, variable: id(variable) not in seen))
        seen.update(map(id, list_nodes(state)))
        return state

    return jax.tree.map(select, argument, is_leaf=_is_model)


def _insert_params(argument: PyTree, params: PyTree, has_copied_nodes: bool) -> PyTree:
    """Reverses :func:`_select_params`. Copied NNX objects are updated in place."""

    def insert(node: Any, selected: PyTree) -> Any:
        if _is_equinox_module(node):
            return sys.modules["equinox"].combine(selected, node)
        if has_copied_nodes and is_node(node):
            nnx.update(node, selected)
            return node
        return selected

    return jax.tree.map(insert, argument, params, is_leaf=_is_model)


def _record_gradient(loss: _PureLoss) -> tuple[Any, PyTree] | None:
    """Emits a gradient call, and returns what ``jax.value_and_grad(loss, has_aux=True)`` would.

    Returns None if JAX must differentiate the loss immediately, or raise an error about it.
    """
    params, structure = jax.tree.flatten(loss.params)
    # Under another transformation, such as vmap or an outer grad, the gradient is needed now.
    if not params or not all(is_only_staged(param) and is_float(param) for param in params):
        return None
    with recording(False):  # A gradient inside the loss, as in a penalty, is part of that loss.
        traced = trace_call(loss, loss.params)
    jaxpr = traced.jaxpr
    loss_type, _ = traced.rebuild(jaxpr.out_avals)
    is_scalar = isinstance(loss_type, jax.core.ShapedArray) and loss_type.shape == ()
    if not is_scalar or not jnp.issubdtype(loss_type.dtype, jnp.floating):
        return None
    if not _can_differentiate_later(jaxpr):
        return None

    # The step's arrays that the loss closes over, such as the batch, become operands of the call.
    is_traced = [isinstance(constant, jax.core.Tracer) for constant in jaxpr.consts]
    closed_over = list(itertools.compress(jaxpr.consts, is_traced))

    def without_closure(params: list[Any], closed_over: list[Any]) -> list[Any]:
        constants = replace_leaves(jaxpr.consts, is_traced, closed_over)
        return jax.core.eval_jaxpr(jaxpr.jaxpr, constants, *params)

    paths = []
    for tree in loss.params:
        paths += [path for path, _ in leaves_with_paths(tree)]
    loss_jaxpr = jax.make_jaxpr(without_closure)(params, closed_over)
    recorded = TracedLoss(loss_jaxpr, len(params), tuple(paths))
    results = gradient_p.bind(*params, *closed_over, loss=recorded)
    grads = results[: len(params)]
    outputs = results[len(params) :]
    return traced.rebuild(outputs), jax.tree.unflatten(structure, grads)


def _can_differentiate_later(jaxpr: ClosedJaxpr) -> bool:
    """Checks that a loss needs nothing from the current trace except its closed-over arrays.

    A custom derivative is Python code that runs only under ``grad``, and may close over a tracer.
    """
    if any(isinstance(constant, jax.Ref) for constant in jaxpr.consts):
        return False
    for equation in filter(has_user_derivative, walk_equations(jaxpr)):
        rule = trace_custom_derivative(equation)
        if rule is None:  # It cannot be traced here.
            return False
        constants = (*rule.forward.consts, *rule.backward.consts)
        if any(isinstance(constant, jax.core.Tracer) for constant in constants):
            return False
    return True
