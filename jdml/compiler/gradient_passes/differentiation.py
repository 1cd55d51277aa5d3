"""Differentiates the loss on one micro-batch, and averages the results of several.

This is the innermost part of every kind of gradient (``jdml.step.build.gradients``). A loss may
attach a *count* to its metrics (``with_count``): the number of examples or tokens that it averaged
over. Micro-batches are then weighted by their counts.
"""

import dataclasses
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from jdml._typing import Metrics, PyTree
from jdml.compiler.gradient_passes.accumulation.search import LossRewrite
from jdml.compiler.gradient_passes.fp8_scales import get_fp8_scales, with_fp8_scales
from jdml.compiler.gradient_passes.frozen import filter_trainable, merge_trainable
from jdml.compiler.gradient_passes.unscaled_rules import call_with_unscaled_rules
from jdml.sharding.batches.counts import (
    divide_by_count,
    multiply_by_weight,
    split_count,
    with_count,
)
from jdml.sharding.paths import leaves_with_paths

WorkerAxis = str | tuple[str, ...]
"""The worker axis, or the axes whose positions in row-major order are the workers.

``()`` stands for one program on the global batch.
"""


STACKED = "jdml.stacked"
"""The metrics under this key get a leading dim of micro-batches, instead of being averaged."""

GradientResult = tuple[PyTree, jax.Array, Metrics, PyTree]
"""``(gradients, loss, metrics, model_state)``; the metrics keep a count unless it is constant."""


class LossWeights(NamedTuple):
    """The model's arrays that the loss reads, or their partition specs."""

    params: PyTree
    frozen: tuple[Any, ...]
    model_state: PyTree


GradientFn = Callable[[LossWeights, PyTree, Any, Any], GradientResult]
"""A function of ``(weights, batch, key, loss scale)``, such as a :class:`DifferentiatedLoss`."""


@dataclasses.dataclass(frozen=True, eq=False)
class DifferentiatedLoss:
    """A function ``(weights, batch, key, scale) -> GradientResult``, written as for one device.

    Attributes:
      loss_fn: A loss with a signature that ``make_step`` accepts.
      join: Merges trained and frozen parameters into the tree that ``loss_fn`` expects.
      takes_state: Whether ``loss_fn`` takes and returns the model state.
      rewrite: Transforms the loss before differentiation, as a function of the weights, the batch
        and other arguments; or None.
    """

    loss_fn: Callable[..., tuple[jax.Array, Any]]
    join: Callable[[PyTree, tuple[jax.Array, ...]], PyTree]
    takes_state: bool
    rewrite: LossRewrite | None = None

    def __call__(
        self, weights: LossWeights, batch: PyTree, key: jax.Array, scale: jax.Array | None
    ) -> GradientResult:
        # The new scales of fp8 layers are returned as the "gradients" of the old scales.
        variables = filter_trainable(weights.params), get_fp8_scales(weights.model_state)
        scaled_loss = self._call_loss if self.rewrite is None else self._rewritten_loss
        (_, (loss, metrics, new_state)), (gradients, fp8_scales) = jax.value_and_grad(
            scaled_loss, has_aux=True
        )(variables, weights, batch, key, scale)
        return gradients, loss, metrics, with_fp8_scales(new_state, fp8_scales)

    def _rewritten_loss(self, variables: PyTree, weights: LossWeights, *others: Any) -> Any:
        """Calls the rewritten :meth:`_call_loss`. A rewrite takes all weights as one argument."""
        assert self.rewrite is not None
        rewritten = self.rewrite(lambda arrays, *rest: self._call_loss(*arrays, *rest))
        return rewritten((variables, weights), *others)

    def _call_loss(self, *arguments: Any) -> Any:
        """Calls :meth:`_scaled_loss`, and hides any scale from its custom derivatives."""
        if (scale := arguments[-1]) is None:
            return self._scaled_loss(*arguments)
        return call_with_unscaled_rules(scale, self._scaled_loss, *arguments)

    def _scaled_loss(
        self,
        variables: tuple[PyTree, PyTree],
        weights: LossWeights,
        batch: PyTree,
        key: jax.Array,
        scale: jax.Array | None,
    ) -> tuple[jax.Array, Any]:
        """Returns ``(scaled loss, aux)``; ``variables`` replace the differentiated ``weights``."""
        trained, fp8_scales = variables
        params = self.join(merge_trainable(trained, weights.params), weights.frozen)
        model_state = with_fp8_scales(weights.model_state, fp8_scales)
        # Copy the containers, because NNX lets only the trace that created a variable change it.
        model_state, batch = jax.tree.map(lambda x: x, (model_state, batch))
        results = self.loss_fn(params, *([model_state] if self.takes_state else []), batch, key)
        loss, (metrics, model_state) = check_results(results, self.takes_state, model_state)
        metrics, count = split_count(metrics)
        # Scale in float32, because the scale may exceed the range of the loss's dtype.
        scaled = loss if scale is None else loss.astype(jnp.float32) * scale
        # A static count is equal for all workers and micro-batches, so a plain mean is correct.
        if isinstance(count, jax.core.Tracer):
            count = jax.lax.stop_gradient(jnp.asarray(count, jnp.float32))
            metrics = with_count(metrics, count)
        return scaled, (loss, metrics, model_state)


def check_results(
    results: Any, takes_state: bool, model_state: PyTree
) -> tuple[jax.Array, tuple[Any, PyTree]]:
    """Checks what ``loss_fn`` has returned, and returns it as ``(loss, (metrics, model_state))``.

    A loss that takes no state leaves ``model_state`` as it is.
    """
    if hasattr(results, "shape"):
        rest = "({}, model_state)" if takes_state else "{}"
        raise ValueError(f"loss_fn returned only an array; add its metrics: return loss, {rest}")
    loss, metrics = results
    if takes_state:
        metrics, model_state = metrics
    metrics, count = split_count(metrics)
    metrics = check_loss(loss, metrics)
    return loss, (metrics if count is None else with_count(metrics, count), model_state)


def average_micro_batches(
    gradient_fn: GradientFn,
    accumulate: int,
    weights: LossWeights,
    micro_batches: PyTree,
    key: jax.Array | None,
    scale: jax.Array | None,
) -> GradientResult:
    """Averages ``gradient_fn`` over ``micro_batches``, whose leaves are ``[accumulate, ...]``.

    Each micro-batch gets the model state that the previous one has returned.
    """

    def compute_weighted(
        model_state: PyTree, batch: PyTree, key: jax.Array | None
    ) -> tuple[PyTree, PyTree, PyTree]:
        """Returns ``((count * (gradients, loss, metrics), count), model_state, stacked metrics)``.

        If the loss has no count, ``count`` is None and the results are not weighted.
        """
        current = weights._replace(model_state=model_state)
        gradients, loss, metrics, model_state = gradient_fn(current, batch, key, scale)
        metrics, count = split_count(metrics)
        stacked = {STACKED: metrics.pop(STACKED)} if STACKED in metrics else {}
        means = (gradients, loss, metrics)
        weighted = means if count is None else multiply_by_weight(means, count)
        return (weighted, count), model_state, stacked

    def micro_step(carry: PyTree, x: PyTree) -> tuple[PyTree, PyTree]:
        totals, model_state = carry
        batch, index = x
        own_key = None if key is None else jax.random.fold_in(key, index)
        weighted, model_state, stacked = compute_weighted(model_state, batch, own_key)
        totals = jax.tree.map(lambda total, x: total + x.astype(total.dtype), totals, weighted)
        return (totals, model_state), stacked

    first = jax.tree.map(lambda x: x[0], micro_batches)
    shapes, _, _ = jax.eval_shape(compute_weighted, weights.model_state, first, key)
    # Accumulate in at least float32.
    zeros = jax.tree.map(lambda s: jnp.zeros(s.shape, jnp.promote_types(s.dtype, "f4")), shapes)
    ((totals, count), model_state), stacked = jax.lax.scan(
        micro_step, (zeros, weights.model_state), (micro_batches, jnp.arange(accumulate))
    )
    if count is None:
        gradients, loss, metrics = jax.tree.map(lambda x: x / accumulate, totals)
    else:
        gradients, loss, metrics = divide_by_count(totals, count)
        metrics = with_count(metrics, count)
    trained = filter_trainable(weights.params)
    gradients = jax.tree.map(lambda g, x: g.astype(x.dtype), gradients, trained)
    return gradients, loss, metrics | stacked, model_state


def mix_into_keys(key: jax.Array, tree: PyTree) -> PyTree:
    """Folds random bits drawn from ``key`` into every random key in the tree."""
    return fold_into_keys(jax.random.bits(key, dtype=jnp.uint32), tree)


def fold_into_keys(number: jax.Array | int, tree: PyTree) -> PyTree:
    """Folds ``number`` into every random key in the tree."""

    def fold(x: Any) -> Any:
        if not jnp.issubdtype(jnp.result_type(x), jax.dtypes.prng_key):
            return x
        return jax.vmap(lambda k: jax.random.fold_in(k, number))(x.reshape(-1)).reshape(x.shape)

    return jax.tree.map(fold, tree)


def check_loss(loss: Any, metrics: Any) -> PyTree:
    """Checks the results of ``loss_fn``, and returns the metrics as arrays.

    The loss must be a float scalar, and the metrics a dict without the key ``"loss"``.
    """
    if jnp.shape(loss) != () or not jnp.issubdtype(jnp.result_type(loss), jnp.floating):
        raise ValueError(
            f"loss_fn returned a loss of dtype {jnp.result_type(loss)} and shape "
            f"{jnp.shape(loss)}; expected a float scalar, such as the mean over the samples."
        )
    if not isinstance(metrics, dict):
        kind = "Array" if isinstance(metrics, jax.Array) else type(metrics).__name__
        raise ValueError(
            f"loss_fn returned metrics of type {kind}; expected a dict of "
            "arrays: return loss, {}."
        )
    if "loss" in metrics:
        raise ValueError(
            "loss_fn: metrics has an entry 'loss', the name of the loss itself; rename it."
        )
    for path, x in leaves_with_paths(metrics):
        try:
            numeric = any(jnp.issubdtype(jnp.result_type(x), kind) for kind in (jnp.number, bool))
        except TypeError, ValueError:
            numeric = False
        if not numeric:
            raise ValueError(
                f"loss_fn: metrics {path!r} is {type(x).__name__}; expected a number or an array "
                "of numbers, which is averaged over the workers."
            )
    return jax.tree.map(jnp.asarray, metrics)
