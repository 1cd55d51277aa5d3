"""Separate functions for a layer's forward and backward pass, and the residuals between them.

``jax.vjp`` returns a pullback whose leaves are the residuals, the values that the backward pass
needs:

- Residuals that depend on the layer's input are stored.
- Residuals that depend only on the parameters, the batch and the key (a kernel cast to bfloat16, a
  dropout mask, a causal mask) are not stored: the backward pass computes them again.

The backward pass can be split in two. ``B`` has the equations that the gradient of the layer's
input needs. ``W`` has those that only the gradient of the parameters needs. Values that B computes
and W reads are stored in between, and only values that depend on parameters, batch and key alone
are computed twice. An equation that contributes to both gradients, such as a ``jax.lax.scan`` over
parameters, belongs to B as a whole. Calls and ``jax.checkpoint`` are inlined first.

Reference: Qi et al., "Zero bubble pipeline parallelism", 2023, where the backward pass of each
layer is split by hand.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import JaxprEqn, Var

from jdml._typing import PyTree
from jdml.tracing.dataflow import collect_inputs, find_dependents, find_needed_equations
from jdml.tracing.inlining import InlinedJaxpr
from jdml.tracing.interpret import Environment, is_plain_call, read_values, run_equations
from jdml.tracing.primitives import is_checkpoint, name_of
from jdml.tracing.walk import get_dtype, get_shape, is_float

Leaves = list[Any]


class LayerPasses(NamedTuple):
    """The functions of a layer; residuals are lists of arrays.

    Attributes:
      forward: ``(params, x, extras) -> (y, kept, kept_for_w)``.
      backward: ``(params, extras, kept, dy) -> (dx, dparams)``, unsplit: ``kept_for_w`` is empty.
      backward_input: ``(params, extras, kept, kept_for_w, dy) -> (dx, crossing)``.
      backward_params: ``(params, extras, kept_for_w, crossing) -> dparams``.
      kept, kept_for_w, crossing: Shapes and dtypes of the values that are stored from F to B, from
        F to W, and from B to W.
    """

    forward: Callable[..., tuple[PyTree, Leaves, Leaves]]
    backward: Callable[..., tuple[PyTree, PyTree]]
    backward_input: Callable[..., tuple[PyTree, Leaves]]
    backward_params: Callable[..., PyTree]
    kept: list[jax.ShapeDtypeStruct]
    kept_for_w: list[jax.ShapeDtypeStruct]
    crossing: list[jax.ShapeDtypeStruct]


def make_layer_passes(
    apply: Callable[[PyTree, PyTree, PyTree], PyTree],
    params: PyTree,
    x: PyTree,
    extras: PyTree,
    split: bool,
) -> LayerPasses:
    """Traces ``y = apply(params, x, extras)`` once and splits it into forward and backward pass.

    Args:
      apply: One layer.
      params: One layer's parameters: arrays, or their shapes and dtypes.
      x: The layer's input; ``y`` has the same structure, shapes and dtypes.
      extras: Inputs that the backward pass gets again (batch, key); they are not differentiated.
      split: Whether B and W are separate; if not, ``kept`` has all residuals.
    """
    pullback: list[Any] = []

    def with_pullback(params: PyTree, x: PyTree, extras: PyTree) -> tuple[PyTree, Leaves]:
        y, pull = jax.vjp(lambda params, x: apply(params, x, extras), params, x)
        leaves, treedef = jax.tree.flatten(pull)
        pullback[:] = [treedef]
        return y, leaves

    traced = jax.make_jaxpr(with_pullback)(params, x, extras)
    (treedef,) = pullback
    x_leaves, x_tree = jax.tree.flatten(x)
    p_leaves, p_tree = jax.tree.flatten(params)
    num_p, num_x = len(p_leaves), len(x_leaves)
    graph = InlinedJaxpr(traced, lambda _: False)
    x_vars = graph.inputs[num_p : num_p + num_x]
    given_vars = graph.inputs[:num_p] + graph.inputs[num_p + num_x :]
    y_vars, residuals = graph.outputs[:num_x], graph.outputs[num_x:]
    of_input = find_dependents(graph.equations, x_vars)
    stored = list(dict.fromkeys(v for v in residuals if v in of_input))
    remade = find_needed_equations(graph.equations, [v for v in residuals if v not in of_input])

    def backward_flat(given: Leaves, kept: Leaves, dy: Leaves) -> tuple[Leaves, Leaves]:
        env = _eval_equations(graph, remade, given_vars, given) | dict(
            zip(stored, kept, strict=True)
        )
        pull = jax.tree.unflatten(treedef, read_values(env, residuals))
        dparams, dx = pull(jax.tree.unflatten(x_tree, as_cotangents(dy)))
        return as_arrays(jax.tree.leaves(dx), dy), jax.tree.leaves(dparams)

    shapes = [_to_shape_dtype(v) for v in stored]
    given_leaves = p_leaves + jax.tree.leaves(extras)
    back = InlinedJaxpr(
        jax.make_jaxpr(backward_flat)(given_leaves, shapes, x_leaves), _should_inline
    )
    num_given = len(given_leaves)
    back_given = back.inputs[:num_given]
    back_stored = back.inputs[num_given : num_given + len(stored)]
    back_dy = back.inputs[num_given + len(stored) :]
    dx_vars, dp_vars = back.outputs[:num_x], back.outputs[num_x:]
    b_eqns = find_needed_equations(back.equations, dx_vars)
    # B stores for W what depends on more than parameters, batch and key; W recomputes the rest.
    not_given = find_dependents(back.equations, back_stored + back_dy)
    made_by_b = {v for equation in b_eqns for v in equation.outvars} & not_given
    w_eqns = find_needed_equations(back.equations, dp_vars, made_by_b)
    used_by_w = collect_inputs(w_eqns, dp_vars)
    handed = made_by_b.union(back_dy) if split else set()
    crossing = [v for v in used_by_w if v in handed]
    for_w = [s for s, v in zip(stored, back_stored, strict=True) if split and v in used_by_w]
    for_b = [s for s in stored if s not in set(for_w)]
    inside = dict(zip(stored, back_stored, strict=True))

    def given_of(params: PyTree, extras: PyTree) -> Leaves:
        return jax.tree.leaves(params) + jax.tree.leaves(extras)

    def forward(params: PyTree, x: PyTree, extras: PyTree) -> tuple[PyTree, Leaves, Leaves]:
        arguments = jax.tree.leaves(params) + jax.tree.leaves(x) + jax.tree.leaves(extras)
        needed = find_needed_equations(graph.equations, [*y_vars, *stored])
        env = _eval_equations(graph, needed, graph.inputs, arguments)
        y = jax.tree.unflatten(x_tree, read_values(env, y_vars))
        return y, [env[v] for v in for_b], [env[v] for v in for_w]

    def backward(params: PyTree, extras: PyTree, kept: Leaves, dy: PyTree) -> tuple[PyTree, PyTree]:
        flat_dx, flat_dp = backward_flat(given_of(params, extras), kept, jax.tree.leaves(dy))
        return jax.tree.unflatten(x_tree, flat_dx), jax.tree.unflatten(p_tree, flat_dp)

    def backward_input(
        params: PyTree, extras: PyTree, kept: Leaves, kept_for_w: Leaves, dy: PyTree
    ) -> tuple[PyTree, Leaves]:
        names = back_given + [inside[v] for v in for_b + for_w] + back_dy
        values = given_of(params, extras) + kept + kept_for_w + jax.tree.leaves(dy)
        env = _eval_equations(back, b_eqns, names, values)
        dx = jax.tree.unflatten(x_tree, read_values(env, dx_vars))
        return dx, [env[v] for v in crossing]

    def backward_params(
        params: PyTree, extras: PyTree, kept_for_w: Leaves, crossed: Leaves
    ) -> PyTree:
        names = back_given + [inside[v] for v in for_w] + crossing
        env = _eval_equations(back, w_eqns, names, given_of(params, extras) + kept_for_w + crossed)
        return jax.tree.unflatten(p_tree, read_values(env, dp_vars))

    stored_shapes = ([_to_shape_dtype(v) for v in group] for group in (for_b, for_w, crossing))
    return LayerPasses(forward, backward, backward_input, backward_params, *stored_shapes)


def as_cotangents(dx: PyTree) -> PyTree:
    """The gradient of x for a pullback, which takes ``float0`` for integers and booleans."""
    return jax.tree.map(lambda d: d if is_float(d) else np.zeros(d.shape, jax.dtypes.float0), dx)


def as_arrays(dx: PyTree, x: PyTree) -> PyTree:
    """The inverse of :func:`as_cotangents`: a gradient with the dtypes of x, to fit its buffers."""
    return jax.tree.map(lambda d, a: d if is_float(a) else jnp.zeros(a.shape, a.dtype), dx, x)


def _eval_equations(
    program: InlinedJaxpr, equations: Iterable[JaxprEqn], given: Sequence[Var], values: Leaves
) -> Environment:
    """Evaluates some of a program's equations, from the values of the given variables."""
    return run_equations(equations, program.constants | dict(zip(given, values, strict=True)))


def _should_inline(equation: JaxprEqn) -> bool:
    return name_of(equation) == "jit" or is_plain_call(equation) or is_checkpoint(equation)


def _to_shape_dtype(variable: Var) -> jax.ShapeDtypeStruct:
    return jax.ShapeDtypeStruct(get_shape(variable), get_dtype(variable))
