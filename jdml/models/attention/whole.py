"""Fused attention on full sequences, which stores no scores and needs no sharding rules.

``drop_in.py`` and the attention fusion pass (``jdml.rewrite.attention``) call ``attend``. Its
forward and backward pass are each one ``jdml.sharding.kernel.call_kernel``, which shards examples
and heads over the devices. A query is called *blind* if all of its keys are masked.

Queries are [*batch, kv_heads, group, queries, head_dim], and keys and values are
[*batch, kv_heads, 1, keys, head_dim].
"""

import dataclasses
import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from jax.ad_checkpoint import checkpoint_name

from jdml.models.attention.form import KEPT, Arrays
from jdml.models.attention.implementations import HUGE, Saved, in_blocks, with_kernel
from jdml.models.attention.visible import Band, Masks
from jdml.sharding.kernel import call_kernel
from jdml.sharding.kernel_exchange import flatten_batch_dims
from jdml.sharding.region import unify_varying_axes

MIN_LENGTH = 8
"""Minimum number of queries and keys for which fusion is worthwhile.

With fewer, as in generation, the score matrix is no larger than the inputs.
"""


def attend(
    kernel: "Pass",
    arrays: Arrays,
    masks: Masks,
    queries: jax.Array | None = None,
    blind_weight: float = 1.0,
) -> jax.Array:
    """Computes ``softmax(scale · q kᵀ) v`` over the unmasked keys.

    Args:
      kernel: the static options: causal or window mask, scale and precision.
      arrays: queries, keys and values.
      masks: the masks that are arrays.
      queries: bool [..., queries, 1]; False masks all keys of a query.
      blind_weight: a fully masked query gets this factor times the mean of all values. The default
        matches JAX's and Flax's attention.
    """
    query, key, value = unify_varying_axes(*arrays, *jax.tree.leaves(masks))[:3]
    output, is_blind = _attend(kernel, (query, key, value), masks)
    if queries is None and not may_be_blind(kernel.band, masks, query.shape[-2], key.shape[-2]):
        return output
    is_blind = is_blind[..., None] if queries is None else is_blind[..., None] | ~queries
    mean = value.mean(axis=-2, keepdims=True)
    if blind_weight != 1:  # a weight of NaN must not reach the gradient through the other queries
        mean *= jnp.where(is_blind, blind_weight, 0.0).astype(mean.dtype)
    return jnp.where(is_blind, mean, output)


def with_auto_axes(function: Callable[..., jax.Array], like: Any) -> Callable[..., jax.Array]:
    """Wraps ``function`` to run with Auto axes if the mesh of the type ``like`` has Explicit ones.

    The wrapper's result then has the sharding of ``like``.
    """
    if not like.sharding.mesh.explicit_axes:
        return function
    return jax.sharding.auto_axes(function, out_sharding=like.sharding)


def may_be_blind(band: Band, masks: Masks, num_queries: int, num_keys: int) -> bool:
    """Checks whether a query may be fully masked; segments and bands keep the diagonal."""
    is_past_keys = band.before is not None and num_queries > num_keys + band.before
    return is_past_keys or masks.pairs is not None or masks.keys is not None


@dataclasses.dataclass(frozen=True)
class Pass:
    """Attention as a ``jdml.sharding.kernel.Kernel``: backward if given ``saved``, else forward.

    A ``precision``, as in ``jax.default_matmul_precision``, rules out cuDNN and splash.
    """

    band: Band
    scale: float
    precision: str | None

    def results(self, arrays: Arrays, masks: Masks, saved: Saved | None) -> list[Any]:
        """Returns the shapes of the output and log-sum-exp, or of the three gradients."""
        if saved is not None:
            return list(arrays)
        return [arrays[0], jax.ShapeDtypeStruct(arrays[0].shape[:-1], jnp.float32)]

    def is_custom_call(self, device: Any, arrays: Arrays, masks: Masks, _: Any) -> bool:
        """Checks whether cuDNN or splash will run, which XLA cannot partition."""
        return not self.precision and bool(
            with_kernel(device, self.band, self.scale, arrays, masks)
        )

    def run(
        self, device: Any, on_shards: bool, arrays: Arrays, masks: Masks, saved: Saved | None
    ) -> list[jax.Array]:
        """Runs the pass, with the device's fused kernel if possible and otherwise in tiles."""
        shapes = [x.shape for x in self.results(arrays, masks, saved)]
        merge = functools.partial(flatten_batch_dims, arrays[0].shape[:-4])
        arrays, masks, saved = jax.tree.map(merge, (arrays, masks, saved))
        chosen = None
        if on_shards and not self.precision:
            chosen = with_kernel(device, self.band, self.scale, arrays, masks)
        chosen = chosen or in_blocks(device, self.band, self.scale, arrays)
        # This runs while the program is lowered, where the default may differ from the model's.
        with jax.default_matmul_precision(self.precision):
            if saved is None:
                results = chosen.forward(arrays, masks)
            else:
                results = chosen.backward(arrays, masks, saved)
        return list(map(jnp.reshape, results, shapes))


def _forward(kernel: Pass, arrays: Arrays, masks: Masks) -> Any:
    query, key, _ = arrays
    output, log_sum = call_kernel(kernel, query.ndim - 2, arrays, masks, None)
    if may_be_blind(kernel.band, masks, query.shape[-2], key.shape[-2]):
        # A blind query has a hugely negative log-sum-exp. Replacing it by +HUGE makes the backward
        # pass's weights, exp(score - log_sum), zero, and also marks the query as blind.
        is_blind = log_sum < -HUGE
        output = jnp.where(is_blind[..., None], 0, output)
        log_sum = jnp.where(is_blind, HUGE, log_sum)
    output, log_sum = checkpoint_name((output, log_sum), KEPT)
    return (output, log_sum == HUGE), (arrays, masks, output, log_sum)


def _backward(kernel: Pass, kept: Any, gradients: Any) -> Any:
    arrays, masks, output, log_sum = kept
    saved = Saved(output, log_sum, gradients[0])
    return tuple(call_kernel(kernel, output.ndim - 2, arrays, masks, saved)), None


@functools.partial(jax.custom_vjp, nondiff_argnums=(0,))
def _attend(kernel: Pass, arrays: Arrays, masks: Masks) -> tuple[jax.Array, jax.Array]:
    """The output, and for each query whether it sees no key."""
    return _forward(kernel, arrays, masks)[0]


_attend.defvjp(_forward, _backward)
