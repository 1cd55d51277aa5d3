"""Computes the sum of clipped per-example gradients on one worker, for DP-SGD.

If an example passes through a dense layer once, as a single vector, its weight gradient is an outer
product. Such gradients are found in the jaxpr and left as two factors, so no matrix is stored per
example (Goodfellow, "Efficient Per-Example Gradient Computations", 2015)::

    before:  g[i] = outer(x[i], dy[i]);  norm[i] = |g[i]|;   total = sum(c[i] * g[i])
    after:   norm[i] = |x[i]| * |dy[i]|;                     total = (c[:, None] * x).T @ dy

Here ``c`` holds the clipping factors. The result is the same up to rounding. A gradient that is
computed in any other way is materialized for each example.
"""

import math
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.extend.core import Jaxpr, JaxprEqn

from jdml._internals.equations import with_results
from jdml._typing import Metrics, PyTree
from jdml.compiler.gradient_passes.differentiation import GradientResult, LossWeights
from jdml.compiler.gradient_passes.frozen import filter_trainable
from jdml.compiler.gradient_passes.quantized_fsdp.marks import mark_p
from jdml.sharding.batches.counts import (
    divide_by_count,
    multiply_by_weight,
    split_count,
    with_count,
)
from jdml.step.build.gradients.interface import Gradients
from jdml.tracing.call import make_zeros
from jdml.tracing.dim_links import get_aligned_dims
from jdml.tracing.primitives import OpKind, get_named_axes, get_op_kind
from jdml.tracing.walk import Atom, get_aval, get_shape, get_size, walk_equations
from jdml.train.privacy.sampler import PoissonSample

CLIPPED, NOT_FINITE = "clipped", "rows_not_finite"

Factors = tuple[jax.Array, ...]
"""A gradient, as either ``(array,)`` or the two vectors whose outer product it is."""


class ClippedSums(NamedTuple):
    """Sums over the used examples, in at least float32, and counts of used and non-finite ones."""

    gradients: list[jax.Array]
    loss: jax.Array
    metrics: Metrics
    used: jax.Array
    not_finite: jax.Array


def make_clipped_sum(
    grad_fn: Callable[..., GradientResult],
    clip_norm: float,
    batch_axes: tuple[str, ...],
    example_axes: frozenset[str],
) -> Callable[..., Gradients]:
    """Returns one worker's function of ``(weights, sample, key, num_used)``.

    The sample's arrays have shape ``[micro-batches, examples, ...]``. Only the first ``num_used``
    micro-batches are read, or all if that is None. The function returns the summed gradients, the
    mean loss, the mean metrics with their count, and the number of non-finite examples.

    Args:
      grad_fn: Differentiates the loss, given ``(weights, batch of one example, key)``.
      clip_norm: The maximum norm of an example's gradient.
      batch_axes: The mesh axes over which a worker's examples are sharded.
      example_axes: All mesh axes along which devices hold different examples.
    """

    def worker_sum(
        weights: LossWeights, sample: PoissonSample, key: jax.Array, num_used: jax.Array | None
    ) -> Gradients:
        # From the inside out: example_grad returns (gradients, loss, metrics) of one example;
        # factored_grad evaluates it with outer products left as factors; micro_batch_sum vmaps
        # that, clips and sums; and the loop at the end adds up the micro-batches.
        def example_grad(example: PyTree, key: jax.Array) -> PyTree:
            return grad_fn(weights, example, key)[:3]

        def factored_grad(
            example: PyTree, key: jax.Array
        ) -> tuple[list[Factors], jax.Array, Metrics]:
            # Traced inside the vmap, whose axes the derivative of a shard_map must know.
            traced, (gradients, *loss_and_metrics) = jax.make_jaxpr(
                example_grad, return_shape=True
            )(example, key)
            _check_example_loss(traced, loss_and_metrics[1], example_axes)
            factors, outputs = _evaluate_factored(
                traced, len(jax.tree.leaves(gradients)), example, key
            )
            loss, metrics = jax.tree.unflatten(jax.tree.structure(loss_and_metrics), outputs)
            return factors, loss, metrics

        @jax.jit  # traced once, for the shapes and for the loop
        def micro_batch_sum(index: jax.Array) -> ClippedSums:
            examples, present = jax.tree.map(lambda x: x[index], sample)
            keys = jax.random.split(jax.random.fold_in(key, index), len(present))
            # With spmd_axis_name=None, sharding constraints leave the example dim unconstrained,
            # which requires an Auto mesh axis.
            is_manual = jax.sharding.get_abstract_mesh().are_all_axes_manual
            mapped = jax.vmap(
                factored_grad, spmd_axis_name=batch_axes or (() if is_manual else None)
            )
            # Each example becomes a batch of size 1.
            outputs = mapped(jax.tree.map(lambda x: x[:, None], examples), keys)
            return _clip_and_sum(*outputs, present, clip_norm)

        def add(index: jax.Array, sums: ClippedSums) -> ClippedSums:
            return jax.tree.map(jnp.add, sums, micro_batch_sum(jnp.int32(index)))

        if len(sample.present) == 1:
            sums = micro_batch_sum(jnp.int32(0))
        else:
            zeros = make_zeros(jax.eval_shape(micro_batch_sum, jnp.int32(0)))
            num_micro_batches = len(sample.present) if num_used is None else num_used
            sums = jax.lax.fori_loop(0, num_micro_batches, add, zeros)
        loss, metrics = divide_by_count((sums.loss, sums.metrics), sums.used)
        gradients = jax.tree.unflatten(
            jax.tree.structure(filter_trainable(weights.params)), sums.gradients
        )
        metrics = with_count(metrics, sums.used)
        summed = {NOT_FINITE: sums.not_finite}
        return Gradients(gradients, loss, metrics, weights.model_state, summed_metrics=summed)

    return worker_sum


def _clip_and_sum(
    gradients: list[Factors],
    losses: jax.Array,
    metrics: Metrics,
    present: jax.Array,
    clip_norm: float,
) -> ClippedSums:
    """Clips each example's gradient, and sums over the examples, which are dim 0 of all arrays."""
    metrics, counts = split_count(metrics)
    if counts is not None:  # an example whose loss has a count of 0 is treated as padding
        present &= counts != 0
    gradients = jax.tree.map(lambda g: g.astype(jnp.promote_types(g.dtype, jnp.float32)), gradients)
    norms = jnp.sqrt(sum(math.prod(map(_squared_norms, factors)) for factors in gradients))
    finite = jnp.isfinite(norms) & jnp.isfinite(losses)
    used = (present & finite).astype(jnp.float32)
    weights = jnp.where(present & finite, clip_norm / jnp.maximum(norms, clip_norm), 0.0)

    def sum_examples(factors: Factors) -> jax.Array:
        weighted = multiply_by_weight(factors[0], weights)  # also turns NaN into 0
        if len(factors) == 1:
            return jnp.sum(weighted, axis=0)
        # Accelerators would otherwise round the factors, and with them the bound, to 8 or 11 bits.
        return jnp.matmul(weighted.T, multiply_by_weight(factors[1], used), precision="highest")

    masked = multiply_by_weight((losses, metrics | {CLIPPED: norms > clip_norm}), used)
    loss, metrics = jax.tree.map(lambda x: jnp.sum(x, axis=0), masked)
    not_finite = jnp.sum(present & ~finite, dtype=jnp.float32)
    return ClippedSums(list(map(sum_examples, gradients)), loss, metrics, jnp.sum(used), not_finite)


def _squared_norms(x: jax.Array) -> jax.Array:
    """Returns each example's squared norm, plus an upper bound on the underflow.

    The bound matters because the norm may be multiplied by a huge second factor.
    """
    return jnp.sum(x * x, range(1, x.ndim)) + math.prod(x.shape[1:]) * jnp.finfo(x.dtype).tiny


def _check_example_loss(traced: Jaxpr, metrics: Metrics, example_axes: frozenset[str]) -> None:
    """Rejects a loss that communicates across examples, or uses a reserved metric name."""
    if taken := sorted({CLIPPED, NOT_FINITE} & set(metrics)):
        raise ValueError(f"loss_fn: a private step has its own metric {taken[0]!r}; rename yours.")
    for equation in walk_equations(traced):
        if equation.primitive is mark_p:
            raise ValueError("step: privacy does not work with quantize_fsdp; leave it out.")
        if get_op_kind(equation) is not OpKind.COLLECTIVE:
            continue
        if crossed := sorted(example_axes & get_named_axes(equation)):
            raise ValueError(
                f"step: privacy does not work with {equation.primitive.name} over "
                f"{crossed[0]!r} in the loss, which makes an example's gradient depend on others; "
                "compute the loss of each example alone."
            )


def _evaluate_factored(
    traced: Jaxpr, num_gradients: int, *args: PyTree
) -> tuple[list[Factors], list[Any]]:
    """Evaluates a jaxpr. Returns its first ``num_gradients`` outputs as factors, and the rest."""
    jaxpr = traced.jaxpr
    producers = {id(out): equation for equation in jaxpr.eqns for out in equation.outvars}
    wanted = [
        _find_outer_factors(out, producers) or (out,) for out in jaxpr.outvars[:num_gradients]
    ]
    outvars, structure = jax.tree.flatten((wanted, list(jaxpr.outvars[num_gradients:])))
    jaxpr = with_results(jaxpr, outvars)
    outputs = jax.core.eval_jaxpr(jaxpr, traced.consts, *jax.tree.leaves(args))
    gradients, others = jax.tree.unflatten(structure, outputs)
    return [x if len(x) == 1 else (x[0].ravel(), x[1].ravel()) for x in gradients], others


def _find_outer_factors(matrix: Atom, producers: dict[int, JaxprEqn]) -> tuple[Atom, ...]:
    """Returns the two variables whose outer product is ``matrix``, or ``()``."""
    equation = producers.get(id(matrix))
    if equation is None or get_aval(matrix).ndim != 2:
        return ()
    if equation.primitive.name == "transpose" and get_aligned_dims(equation) == {0: 1, 1: 0}:
        return _find_outer_factors(equation.invars[0], producers)[::-1]
    if equation.primitive.name != "dot_general":
        return ()
    _, (batch_dims, _) = equation.params["dimension_numbers"]
    # If each operand's size equals one dim of the result, nothing is contracted.
    is_outer = not batch_dims and tuple(get_size(x) for x in equation.invars) == get_shape(matrix)
    return tuple(equation.invars) if is_outer else ()
