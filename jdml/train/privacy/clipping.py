"""The sum of the clipped gradients of one worker's rows.

A row's gradient is kept as two vectors where it is their outer product: for a dense layer that the
row passes once, as one vector. Its norm is the product of the vectors' norms, and the sum over the
rows is one matrix product, so no matrix is stored for each row (Goodfellow, "Efficient Per-Example
Gradient Computations", 2015).
"""

import math
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.extend.core import ClosedJaxpr, JaxprEqn

from jdml._internals.equations import with_results
from jdml._typing import PyTree
from jdml.sharding.counts import divide_by_count, multiply_by_weight, split_count, with_count
from jdml.sharding.quantized.marks import mark_p
from jdml.tracing.primitives import OpKind, get_named_axes, get_op_kind
from jdml.tracing.walk import Atom, get_aval, get_shape, get_size, walk_equations
from jdml.train.privacy.sampler import PoissonSample
from jdml.train.step.frozen import filter_trainable, unwrap_lookahead
from jdml.train.step.loss.gradients import GradientResult, Metrics, SharedInputs

CLIPPED, NOT_FINITE = "clipped", "rows_not_finite"

Factors = tuple[jax.Array, ...]
"""A gradient: one array, or two vectors of which it is the outer product."""


class ClippedSums(NamedTuple):
    """Sums over the used rows, in at least float32, and the counts of used and non-finite rows."""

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
) -> Callable[..., GradientResult]:
    """Returns ``(params, (), sample, key, shared) -> Gradients`` for one worker.

    The sample's arrays are ``[micro-batches, rows, ...]``, and only the first ``shared.num_parts``
    micro-batches are read. The gradients are a sum; loss and metrics are means with a count.

    Args:
      of_batch: Differentiates the loss on one micro-batch.
      clip_norm: The largest norm of a row's gradient.
      batch_axes: The axes over which a worker's rows are sharded.
      row_axes: All mesh axes along which devices hold different rows.
    """

    def of_worker(
        params: PyTree, _: PyTree, sample: PoissonSample, key: jax.Array, shared: SharedInputs
    ) -> GradientResult:
        def plain(row: PyTree, key: jax.Array) -> PyTree:
            return grad_fn(params, (), row, key, SharedInputs(None, shared.frozen))[:3]

        def of_row(row: PyTree, key: jax.Array) -> tuple[list[Factors], jax.Array, Metrics]:
            # Traced inside the vmap, whose axes the derivative of a shard_map must know.
            traced, (gradients, *others) = jax.make_jaxpr(plain, return_shape=True)(row, key)
            _check_example_loss(traced, others[1], example_axes)
            factors, found = _evaluate_factored(traced, len(jax.tree.leaves(gradients)), row, key)
            return factors, *jax.tree.unflatten(jax.tree.structure(others), found)

        @jax.jit  # traced once, for the shapes and for the loop
        def of_part(number: jax.Array) -> ClippedSums:
            rows, present = jax.tree.map(lambda x: x[number], sample)
            keys = jax.random.split(jax.random.fold_in(key, number), len(present))
            # None leaves the rows' dim of a constraint open, which needs an automatic axis.
            is_manual = jax.sharding.get_abstract_mesh().are_all_axes_manual
            mapped = jax.vmap(of_row, spmd_axis_name=batch_axes or (() if is_manual else None))
            found = mapped(jax.tree.map(lambda x: x[:, None], rows), keys)
            return _clip_and_sum(*found, present, clip_norm)

        def add(number: jax.Array, sums: ClippedSums) -> ClippedSums:
            return jax.tree.map(jnp.add, sums, of_part(jnp.int32(number)))

        if len(sample.present) == 1:
            sums = of_part(jnp.int32(0))
        else:
            zeros = jax.tree.map(
                lambda x: jnp.zeros(x.shape, x.dtype), jax.eval_shape(of_part, jnp.int32(0))
            )
            last = (
                len(sample.present)
                if shared.num_micro_batches is None
                else shared.num_micro_batches
            )
            sums = jax.lax.fori_loop(0, last, add, zeros)
        loss, metrics = divide_by_count((sums.loss, sums.metrics), sums.used)
        gradients = jax.tree.unflatten(
            jax.tree.structure(filter_trainable(unwrap_lookahead(params))), sums.gradients
        )
        return gradients, loss, with_count(metrics, sums.used), sums.not_finite

    return of_worker


def _clip_and_sum(
    gradients: list[Factors],
    losses: jax.Array,
    metrics: Metrics,
    present: jax.Array,
    clip_norm: float,
) -> ClippedSums:
    """Clips each row's gradient and sums over the rows, which are dim 0 of all arrays."""
    metrics, counts = split_count(metrics)
    if counts is not None:  # a row whose loss counted nothing is like padding
        present &= counts != 0
    gradients = jax.tree.map(lambda g: g.astype(jnp.promote_types(g.dtype, jnp.float32)), gradients)
    norms = jnp.sqrt(sum(math.prod(map(_squared_norms, factors)) for factors in gradients))
    finite = jnp.isfinite(norms) & jnp.isfinite(losses)
    used = (present & finite).astype(jnp.float32)
    weights = jnp.where(present & finite, clip_norm / jnp.maximum(norms, clip_norm), 0.0)

    def total(factors: Factors) -> jax.Array:
        weighed = multiply_by_weight(factors[0], weights)  # also turns NaN into 0
        if len(factors) == 1:
            return jnp.sum(weighed, axis=0)
        # Accelerators would otherwise round the factors, and with them the bound, to 8 or 11 bits.
        return jnp.matmul(weighed.T, multiply_by_weight(factors[1], used), precision="highest")

    terms = multiply_by_weight((losses, metrics | {CLIPPED: norms > clip_norm}), used)
    loss, metrics = jax.tree.map(lambda x: jnp.sum(x, axis=0), terms)
    not_finite = jnp.sum(present & ~finite, dtype=jnp.float32)
    return ClippedSums(list(map(total, gradients)), loss, metrics, jnp.sum(used), not_finite)


def _squared_norms(x: jax.Array) -> jax.Array:
    """Each row's squared norm, plus a bound on what underflows: another factor may be huge."""
    return jnp.sum(x * x, range(1, x.ndim)) + math.prod(x.shape[1:]) * jnp.finfo(x.dtype).tiny


def _check_example_loss(
    traced: ClosedJaxpr, metrics: Metrics, example_axes: frozenset[str]
) -> None:
    """Refuses a loss that communicates with other rows, or uses a name of the step's metrics."""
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
                f"{crossed[0]!r} in the loss, which makes a row's gradient depend on other rows; "
                "compute the loss of each row alone."
            )


def _evaluate_factored(
    traced: ClosedJaxpr, num_gradients: int, *args: PyTree
) -> tuple[list[Factors], list[Any]]:
    """Evaluates a jaxpr; returns its first results as factors, and the others as they are."""
    jaxpr = traced.jaxpr
    made_by = {id(out): equation for equation in jaxpr.eqns for out in equation.outvars}
    wanted = [_find_outer_factors(out, made_by) or (out,) for out in jaxpr.outvars[:num_gradients]]
    outvars, structure = jax.tree.flatten((wanted, list(jaxpr.outvars[num_gradients:])))
    jaxpr = with_results(jaxpr, outvars)
    found = jax.core.eval_jaxpr(jaxpr, traced.consts, *jax.tree.leaves(args))
    gradients, others = jax.tree.unflatten(structure, found)
    return [x if len(x) == 1 else (x[0].ravel(), x[1].ravel()) for x in gradients], others


def _find_outer_factors(matrix: Atom, producers: dict[int, JaxprEqn]) -> tuple[Atom, ...]:
    """The two variables of which ``matrix`` is the outer product, or ``()``."""
    equation = producers.get(id(matrix))
    if equation is None or get_aval(matrix).ndim != 2:
        return ()
    if equation.primitive.name == "transpose" and tuple(equation.params["permutation"]) == (1, 0):
        return _find_outer_factors(equation.invars[0], producers)[::-1]
    if equation.primitive.name != "dot_general":
        return ()
    _, (batch_dims, _) = equation.params["dimension_numbers"]
    # Then nothing is summed, and each operand gives one dim of the result.
    is_outer = not batch_dims and tuple(get_size(x) for x in equation.invars) == get_shape(matrix)
    return tuple(equation.invars) if is_outer else ()
