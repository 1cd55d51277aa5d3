"""A scan over layers whose backward pass uses up each layer's gradient instead of storing it.

JAX's backward pass of a scan stacks the gradients of all layers. This one carries the stacked
parameters, and other arrays such as moments and residuals, and overwrites their rows one layer at a
time. A backward rule can only return cotangents, so the new arrays are returned as the cotangents
of the old ones.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from jdml._typing import PyTree
from jdml.sharding.layer_scan import LayerFn, plain_scan
from jdml.train.step.frozen import filter_trainable, merge_trainable

IndexedLeaves = dict[int, jax.Array]
"""Leaves of the training state, by their position in it."""


class GradientConsumer(NamedTuple):
    """What the backward pass does with the gradients of a stack of layers.

    Attributes:
      begin: Called once if the backward pass is traced; returns the stacked arrays to overwrite.
      rows: ``(these arrays, a layer's gradients, its number) -> their new rows for this layer``.
      params: ``these arrays -> stacked parameters``. If the parameters are among them, the backward
        pass must read them there, or XLA would keep a copy of the old ones.
    """

    begin: Callable[[], IndexedLeaves]
    update_layer: Callable[[IndexedLeaves, PyTree, jax.Array], IndexedLeaves]
    get_params: Callable[[IndexedLeaves], PyTree]


def get_layer(tree: PyTree, index: jax.Array | int) -> PyTree:
    """One layer's part of stacked arrays."""
    return jax.tree.map(lambda x: jax.lax.dynamic_index_in_dim(x, index, keepdims=False), tree)


def consuming_scan(
    consumer: GradientConsumer,
    outlets: IndexedLeaves,
    layer: LayerFn,
    carry: PyTree,
    params: PyTree,
    xs: PyTree,
    unroll: int,
) -> tuple[PyTree, PyTree]:
    """``scan_layers``, whose backward pass consumes the gradient of layer l + 1 during layer l.

    Args:
      consumer: Computes the new rows.
      outlets: Differentiated arrays, whose cotangents are the overwritten arrays.
      layer, carry, params, xs, unroll: As for ``scan_layers``; ``params`` get no cotangents.
    """
    num_layers = len(jax.tree.leaves(params)[0])
    # Tracing finds the other arrays that a layer uses. A function with its own derivative must
    # receive them as arguments.
    traced, shapes = jax.make_jaxpr(layer, return_shape=True)(carry, *get_layer((params, xs), 0))

    def apply(shared: PyTree, *args: PyTree) -> PyTree:
        results = jax.core.eval_jaxpr(traced.jaxpr, shared, *jax.tree.leaves(args))
        return jax.tree.unflatten(jax.tree.structure(shapes), results)

    @jax.custom_vjp
    def scan(
        shared: PyTree, carry: PyTree, params: PyTree, xs: PyTree, outlets: IndexedLeaves
    ) -> PyTree:
        return plain_scan(lambda *args: apply(shared, *args), carry, params, xs, unroll)

    def forward(
        shared: PyTree, carry: PyTree, params: PyTree, xs: PyTree, _: IndexedLeaves
    ) -> PyTree:
        def one(carry: PyTree, own: PyTree, x: PyTree) -> PyTree:
            (carry, y), pullback = _vjp_of_floats(apply, (shared, carry, own, x))
            return carry, (y, _strip_inputs(pullback, (shared, own, x)))

        carry, (ys, stored) = plain_scan(one, carry, params, xs, unroll)
        return (carry, ys), (shared, xs, stored)

    def backward(kept: PyTree, cotangents: PyTree) -> PyTree:
        shared, xs, stored = kept
        of_carry, of_ys = filter_trainable(cotangents)

        def differentiate(number: jax.Array | int, arrays: IndexedLeaves, so_far: PyTree) -> PyTree:
            of_shared, of_carry, of_xs = so_far
            # XLA's GPU compiler merges kernels that read the same array. If this read became part
            # of the update of the previous layer, all products would wait for its exchange. For the
            # same reason the loop computes the layer's number, and does not read it from an array.
            params = jax.lax.optimization_barrier(consumer.get_params(arrays))
            own, x, residuals, of_y = get_layer((params, xs, stored, of_ys), number)
            pullback = _restore_inputs(residuals, (shared, own, x))
            ((more, of_carry, gradients, of_x),) = pullback((of_carry, of_y))
            of_shared = jax.tree.map(jnp.add, of_shared, more)
            return gradients, (of_shared, of_carry, _set_layer(of_xs, of_x, number))

        def one(turn: jax.Array, state: PyTree) -> PyTree:
            arrays, waiting, so_far = state
            number = num_layers - 2 - turn
            rows = consumer.update_layer(arrays, waiting, number + 1)
            found = differentiate(number, arrays, so_far)
            # XLA writes in place only if all reading comes first.
            rows, found = jax.lax.optimization_barrier((rows, found))
            return _set_layer(arrays, rows, number + 1), *found

        arrays = consumer.begin()
        of_shared, of_xs = jax.tree.map(jnp.zeros_like, filter_trainable((shared, xs)))
        last = differentiate(num_layers - 1, arrays, (of_shared, of_carry, of_xs))
        arrays, waiting, (of_shared, of_carry, of_xs) = jax.lax.fori_loop(
            0, num_layers - 1, one, (arrays, *last), unroll=unroll
        )
        rows = jax.lax.optimization_barrier(consumer.update_layer(arrays, waiting, jnp.int32(0)))
        return of_shared, of_carry, None, of_xs, _set_layer(arrays, rows, 0)

    scan.defvjp(forward, backward)
    return scan([jnp.asarray(x) for x in traced.consts], carry, params, xs, outlets)


def _vjp_of_floats(f: Callable[..., PyTree], args: tuple[PyTree, ...]) -> tuple[PyTree, Any]:
    """``jax.vjp`` whose cotangents are None for integers and keys."""

    def of_floats(floats: PyTree) -> tuple[PyTree, PyTree]:
        results = f(*merge_trainable(floats, args))
        return filter_trainable(results), results

    _, pullback, results = jax.vjp(of_floats, filter_trainable(args), has_aux=True)
    return results, pullback


@jax.tree_util.register_static
class _InputReference(int):
    """Stands for the input with this position, which need not be stored for the backward pass."""


def _strip_inputs(pullback: PyTree, inputs: PyTree) -> PyTree:
    places = {id(x): _InputReference(n) for n, x in enumerate(jax.tree.leaves(inputs))}
    return jax.tree.map(lambda x: places.get(id(x), x), pullback)


def _restore_inputs(pullback: PyTree, inputs: PyTree) -> PyTree:
    leaves = jax.tree.leaves(inputs)
    return jax.tree.map(
        lambda x: leaves[x] if isinstance(x, _InputReference) else x,
        pullback,
        is_leaf=lambda x: isinstance(x, _InputReference),
    )


def _set_layer(tree: PyTree, slices: PyTree, index: jax.Array | int) -> PyTree:
    return jax.tree.map(
        lambda x, row: jax.lax.dynamic_update_index_in_dim(x, row, index, 0), tree, slices
    )
