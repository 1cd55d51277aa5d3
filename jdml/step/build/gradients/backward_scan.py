"""A scan over layers whose backward pass consumes each layer's gradient instead of storing it.

JAX's backward pass of a scan stacks the gradients of all layers. This scan instead carries the
stacked parameters and related arrays, such as optimizer moments, through the backward loop, and
overwrites one layer's slice per iteration. The loop is ``run_delayed_loop``, so a layer's update
runs beside the next layer's backward pass.

A ``custom_vjp`` rule can only return cotangents, so the new arrays are returned as the cotangents
of the old ones. ``in_backward.py`` uses this to overlap the gradient exchange with the backward
pass.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from jdml._typing import PyTree
from jdml.compiler.gradient_passes.frozen import filter_trainable, merge_trainable
from jdml.compiler.step_passes.overlap.delayed_loop import get_layer, run_delayed_loop, set_layer
from jdml.sharding.operations.layer_scan import LayerFn, plain_scan

IndexedLeaves = dict[int, jax.Array]
"""Leaves of the training state, keyed by their indices in the flattened state."""


class GradientConsumer(NamedTuple):
    """Callbacks with which the backward pass processes the gradients of stacked layers.

    Attributes:
      begin: Called once if the backward pass is traced; returns the stacked arrays to overwrite.
      update_layer: ``(arrays, one layer's gradients, layer index) -> new slices of the arrays``.
      get_params: ``arrays -> stacked parameters``. If the parameters are being overwritten, the
        backward pass must read them from ``arrays``, or XLA would keep a copy of the old ones.
    """

    begin: Callable[[], IndexedLeaves]
    update_layer: Callable[[IndexedLeaves, PyTree, jax.Array], IndexedLeaves]
    get_params: Callable[[IndexedLeaves], PyTree]


def consuming_scan(
    consumer: GradientConsumer,
    outlets: IndexedLeaves,
    layer: LayerFn,
    carry: PyTree,
    params: PyTree,
    xs: PyTree,
    unroll: int,
) -> tuple[PyTree, PyTree]:
    """Runs ``scan_layers``, consuming layer l + 1's gradient during layer l's backward pass.

    Args:
      consumer: Computes each layer's new slices from its gradients.
      outlets: Dummy inputs. Differentiating with respect to them yields the overwritten arrays.
      layer, carry, params, xs, unroll: As for ``scan_layers``; ``params`` get no cotangents.
    """
    num_layers = len(jax.tree.leaves(params)[0])
    # Tracing finds the arrays that the layer closes over (`shared` below), which a custom_vjp
    # function must receive as arguments.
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
        def loop_body(carry: PyTree, weights: PyTree, x: PyTree) -> PyTree:
            (carry, y), pullback = _vjp_of_floats(apply, (shared, carry, weights, x))
            return carry, (y, _strip_inputs(pullback, (shared, weights, x)))

        # A pullback is a pytree of residuals, so the scan can stack the pullbacks of all layers.
        carry, (ys, pullbacks) = plain_scan(loop_body, carry, params, xs, unroll)
        return (carry, ys), (shared, xs, pullbacks)

    def backward(saved: PyTree, cotangents: PyTree) -> PyTree:
        shared, xs, pullbacks = saved
        d_carry, d_ys = filter_trainable(cotangents)

        def differentiate(
            index: jax.Array | int, arrays: IndexedLeaves, accumulated: PyTree
        ) -> PyTree:
            """Returns one layer's weight gradients, and the new ``(d_shared, d_carry, d_xs)``."""
            d_shared, d_carry, d_xs = accumulated
            # XLA's GPU compiler fuses kernels that read the same array. If this read were fused
            # with the previous layer's update, all matmuls would wait for that layer's exchange.
            params = jax.lax.optimization_barrier(consumer.get_params(arrays))
            weights, x, residuals, d_y = get_layer((params, xs, pullbacks, d_ys), index)
            pullback = _restore_inputs(residuals, (shared, weights, x))
            ((d_shared_here, d_carry, gradients, d_x),) = pullback((d_carry, d_y))
            d_shared = jax.tree.map(jnp.add, d_shared, d_shared_here)
            return gradients, (d_shared, d_carry, set_layer(d_xs, d_x, index))

        d_shared, d_xs = jax.tree.map(jnp.zeros_like, filter_trainable((shared, xs)))
        arrays, (d_shared, d_carry, d_xs) = run_delayed_loop(
            differentiate,
            lambda index, arrays, gradients: consumer.update_layer(arrays, gradients, index),
            consumer.begin(),
            (d_shared, d_carry, d_xs),
            num_layers=num_layers,
            reverse=True,
            unroll=unroll,
            reads_stacks=True,
        )
        return d_shared, d_carry, None, d_xs, arrays

    scan.defvjp(forward, backward)
    return scan([jnp.asarray(x) for x in traced.consts], carry, params, xs, outlets)


def _vjp_of_floats(f: Callable[..., PyTree], args: tuple[PyTree, ...]) -> tuple[PyTree, Any]:
    """Calls ``jax.vjp``, using None as the cotangent of integers and keys."""

    def float_fn(floats: PyTree) -> tuple[PyTree, PyTree]:
        results = f(*merge_trainable(floats, args))
        return filter_trainable(results), results

    _, pullback, results = jax.vjp(float_fn, filter_trainable(args), has_aux=True)
    return results, pullback


@jax.tree_util.register_static
class _InputReference(int):
    """The index of an input, which replaces a residual that is identical to that input."""


def _strip_inputs(pullback: PyTree, inputs: PyTree) -> PyTree:
    """Replaces inputs among a pullback's residuals by references, so they are not stored twice."""
    references = {id(x): _InputReference(n) for n, x in enumerate(jax.tree.leaves(inputs))}
    return jax.tree.map(lambda x: references.get(id(x), x), pullback)


def _restore_inputs(pullback: PyTree, inputs: PyTree) -> PyTree:
    """Undoes :func:`_strip_inputs`."""
    leaves = jax.tree.leaves(inputs)
    return jax.tree.map(
        lambda x: leaves[x] if isinstance(x, _InputReference) else x,
        pullback,
        is_leaf=lambda x: isinstance(x, _InputReference),
    )
