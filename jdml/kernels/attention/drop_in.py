"""Memory-efficient replacements for JAX's and Flax's attention functions.

Both functions validate their arguments, convert the arrays to a grouped-query layout, and call the
fused kernels in ``whole.py``. Options that no kernel supports, such as dropout, fall back to the
loop over query blocks in ``strips.py``. Neither path stores the full score matrix.
"""

import math
import numbers
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from flax.nnx.nn import dtypes

from jdml._checks import check_int, refuse
from jdml.kernels.attention.strips import attend_in_strips
from jdml.kernels.attention.visible import Band, Masks
from jdml.kernels.attention.whole import MIN_LENGTH, Pass, attend, with_auto_axes

Window = int | tuple[int, int]


def dot_product_attention(
    query: jax.Array,
    key: jax.Array,
    value: jax.Array,
    bias: jax.Array | None = None,
    mask: jax.Array | None = None,
    *,
    scale: float | jax.Array | None = None,
    is_causal: bool = False,
    query_seq_lengths: jax.Array | None = None,
    key_value_seq_lengths: jax.Array | None = None,
    local_window_size: Window | None = None,
    implementation: None = None,
    return_residual: bool = False,
    segment_ids: jax.Array | None = None,
) -> Any:
    """``jax.nn.dot_product_attention`` with memory that is linear in the length of the sequence.

    It runs splash attention on TPUs (from 1,024 positions), cuDNN's kernel on NVIDIA GPUs (for
    16-bit floats), and a loop over tiles elsewhere. Each device computes its local examples and
    heads, without sharding rules. Forward-mode and higher derivatives use no kernel, but a loop
    over blocks of queries. For Flax's layers see :func:`flax_attention`.

    A kernel has to know which mesh axes shard the examples and the heads, and jdml's training steps
    infer them. If these axes are unknown, as under plain ``jax.jit``, the loop over tiles runs
    instead on several TPUs, and also on GPUs inside a ``shard_map`` over only some of the mesh's
    axes.

    >>> import jax.numpy as jnp
    >>> from jdml.models.attention import dot_product_attention
    >>> x = jnp.ones((2, 197, 4, 8))
    >>> dot_product_attention(x, x, x, is_causal=True).shape
    (2, 197, 4, 8)

    Args:
      query: [*batch, queries, heads, head_dim].
      key, value: [*batch, keys, kv_heads, head_dim]; ``kv_heads`` divides ``heads``.
      bias: is added to the scores; it broadcasts to [*batch, heads, queries, keys]. Of the
        kernels only cuDNN supports it, on an H100 or later.
      mask: bool, shaped like ``bias``, True where a query sees a key. Prefer the arguments below,
        which need no such array and let the kernels skip scores.
      scale: the factor of the scores; by default ``1 / sqrt(head_dim)``.
      is_causal: whether a query sees only its own and earlier positions.
      query_seq_lengths: int [*batch]; the output of the queries beyond it is 0.
      key_value_seq_lengths: int [*batch]; the keys beyond it are padding.
      local_window_size: a query sees this number of positions ``(before, after)`` its own.
      implementation: must be None, because the kernel is selected from the device type.
      return_residual: also return the log-sum-exp of the scores, [*batch, queries, heads], without
        a gradient. No kernel runs then, and the scores are computed for 256 queries at a time.
      segment_ids: int [*batch, queries]; a query sees only the keys with the same id.

    Returns:
      The output, shaped like ``query``. As in JAX, a query that sees no key gets the mean of all
      values.

    Raises:
      ValueError: shapes or dtypes do not match, or an implementation is named.
    """
    caller = "dot_product_attention"
    if implementation is not None:
        hint = "the kernel is chosen for the devices"
        refuse(caller, "implementation", implementation, "None", hint)
    call = _Call(caller, query, key, value)
    if mask is not None and jnp.result_type(mask) != jnp.bool_:
        raise ValueError(f"{caller}: expected a mask of bool, got {jnp.result_type(mask)}")
    masks = call.masks(mask, key_value_seq_lengths, segment_ids)
    band = _band(caller, is_causal, local_window_size)
    output, log_sum = call.run(masks, band, scale, bias=bias, needs_log_sum=return_residual)
    if query_seq_lengths is not None:
        is_real = call.is_within("query_seq_lengths", query_seq_lengths, call.num_queries)
        output = jnp.where(is_real[..., None, None], output, 0)
    return (output, log_sum.astype(output.dtype)) if return_residual else output


def flax_attention(
    query: jax.Array,
    key: jax.Array,
    value: jax.Array,
    bias: jax.Array | None = None,
    mask: jax.Array | None = None,
    broadcast_dropout: bool = True,
    dropout_rng: jax.Array | None = None,
    dropout_rate: float = 0.0,
    deterministic: bool = False,
    dtype: Any = None,
    precision: Any = None,
    module: None = None,
    *,
    promote_dtype: Callable[..., Any] = dtypes.promote_dtype,
    is_causal: bool = False,
    force_fp32_for_softmax: bool = False,
    einsum_dot_general: None = None,
    qk_attn_weights_einsum: None = None,
    attn_weights_value_einsum: None = None,
    key_value_seq_lengths: jax.Array | None = None,
    local_window_size: Window | None = None,
    segment_ids: jax.Array | None = None,
) -> jax.Array:
    """:func:`dot_product_attention` as the ``attention_fn`` of Flax's layers, in NNX and Linen.

    It also replaces their functions ``dot_product_attention``. Bind the arguments that a layer does
    not pass with ``functools.partial``, such as ``is_causal=True`` in Linen.

    >>> from flax import nnx
    >>> import jax.numpy as jnp
    >>> from jdml.models.attention import flax_attention
    >>> layer = nnx.MultiHeadAttention(
    ...     4, 32, attention_fn=flax_attention, decode=False, rngs=nnx.Rngs(0)
    ... )
    >>> layer(jnp.ones((2, 16, 32))).shape
    (2, 16, 32)

    Args:
      query, key, value, bias, is_causal, key_value_seq_lengths, local_window_size, segment_ids: as
        in :func:`dot_product_attention`.
      mask: as in :func:`dot_product_attention`, but of any dtype; 0 masks a key.
      broadcast_dropout, dropout_rng, dropout_rate, deterministic: dropout of the weights, with the
        same random numbers as Flax. No kernel runs then, and without
        ``broadcast_dropout`` the random mask takes a byte per score.
      dtype, promote_dtype: the dtype of the computation, and the function that converts to it.
      precision: of the matmuls. For float32 no kernel runs then.
      force_fp32_for_softmax: the softmax is in float32 in either case.
      module, einsum_dot_general, qk_attn_weights_einsum, attn_weights_value_einsum: must be None,
        because they need all scores at once.

    Raises:
      ValueError: shapes do not match, dropout has no key, or an argument needs all scores.
    """
    caller = "flax_attention"
    needing_scores = {
        "module (sow_weights=True)": module,
        "einsum_dot_general": einsum_dot_general,
        "qk_attn_weights_einsum": qk_attn_weights_einsum,
        "attn_weights_value_einsum": attn_weights_value_einsum,
    }
    for name, given in needing_scores.items():
        if given is not None:
            raise ValueError(
                f"{caller}: {name} needs all scores at once, which are never stored. Leave it out, "
                "or use Flax's own attention_fn."
            )
    call = _Call(caller, *promote_dtype((query, key, value), dtype=dtype))
    mask = None if mask is None else jnp.asarray(mask).astype(bool)
    masks = call.masks(mask, key_value_seq_lengths, segment_ids)
    band = _band(caller, is_causal, local_window_size)
    keep = None  # the dropout mask
    if not deterministic and dropout_rate != 0:
        if not 0 < dropout_rate < 1:
            refuse(caller, "dropout_rate", dropout_rate, "at least 0 and below 1")
        if dropout_rng is None:
            refuse(caller, "dropout_rng", None, "a key", "or pass deterministic=True")
        shape = call.scores_shape
        shape = (1,) * (len(shape) - 2) + shape[-2:] if broadcast_dropout else shape
        keep = jax.random.bernoulli(dropout_rng, 1 - dropout_rate, shape)
    output, _ = call.run(masks, band, None, bias=bias, keep=keep, precision=precision)
    return output if keep is None else output / (1 - dropout_rate)


def _band(caller: str, is_causal: bool, window: Window | None) -> Band:
    """Converts ``is_causal`` and ``local_window_size`` to a range of visible positions."""
    if window is None:
        return Band(None, 0 if is_causal else None)
    sizes = tuple(window) if isinstance(window, tuple | list) else (window, window)
    if len(sizes) != 2:
        refuse(caller, "local_window_size", window, "a number or (before, after)")
    for size in sizes:
        check_int(caller, "local_window_size", size, least=0)
    return Band(int(sizes[0]), 0 if is_causal else int(sizes[1]))


class _Call:
    """Checks the arguments of one call, and converts them to the layout of ``whole.py``."""

    def __init__(self, caller: str, query: jax.Array, key: jax.Array, value: jax.Array) -> None:
        query, key, value = map(jnp.asarray, (query, key, value))
        shapes_match = (
            query.ndim == key.ndim and key.ndim >= 3 and key.shape[:-1] == value.shape[:-1]
        )
        shapes_match = (
            shapes_match and query.shape[:-3] == key.shape[:-3] and query.shape[-1] == key.shape[-1]
        )
        if not shapes_match or query.shape[-2] % key.shape[-2]:
            raise ValueError(
                f"{caller}: expected queries [*batch, queries, heads, head_dim], and keys and "
                "values [*batch, keys, kv_heads, head_dim] with kv_heads a divisor of heads; got "
                f"{query.shape}, {key.shape} and {value.shape}"
            )
        # The kinds "biuc" are bool, signed and unsigned integer, and complex.
        if not query.dtype == key.dtype == value.dtype or query.dtype.kind in "biuc":
            raise ValueError(
                f"{caller}: expected queries, keys and values of one float dtype, got "
                f"{query.dtype}, {key.dtype} and {value.dtype}"
            )
        self.caller, self.arrays, self.batch = caller, (query, key, value), query.shape[:-3]
        self.num_queries, self.heads = query.shape[-3:-1]
        self.num_keys, self.kv_heads = key.shape[-3:-1]
        self.scores_shape = (*self.batch, self.heads, self.num_queries, self.num_keys)

    def is_within(self, name: str, lengths: jax.Array, size: int) -> jax.Array:
        """bool [*batch, size], True for the positions before each example's length."""
        return jnp.arange(size) < self._integers(name, lengths, self.batch)[..., None]

    def masks(self, mask: Any, key_lengths: Any, segment_ids: Any) -> Masks:
        """Converts the mask arguments, each of which may be None, to ``Masks``."""
        # `pairs` has a flag per (query, key), `keys` one per key, and `segments` an id per query.
        pairs, keys, segments = self._like_scores("mask", mask), None, None
        if pairs is not None and pairs.shape[-4:] == (1, 1, 1, self.num_keys):
            pairs, keys = None, pairs  # a key padding mask, which every kernel supports
        if key_lengths is not None:
            is_real = self.is_within("key_value_seq_lengths", key_lengths, self.num_keys)
            keys = is_real[..., None, None, None, :] & (True if keys is None else keys)
        if segment_ids is not None:
            if self.num_queries != self.num_keys:
                raise ValueError(
                    f"{self.caller}: segment_ids needs as many keys as queries, got "
                    f"{self.num_keys} and {self.num_queries}; pass a mask instead"
                )
            ids = self._integers("segment_ids", segment_ids, (*self.batch, self.num_queries))
            segments = ids[..., None, None, :, None]
        return Masks(pairs, keys, segments)

    def run(
        self,
        masks: Masks,
        band: Band,
        scale: Any,
        *,
        bias: jax.Array | None,
        keep: jax.Array | None = None,
        precision: Any = None,
        needs_log_sum: bool = False,
    ) -> tuple[jax.Array, Any]:
        """Computes attention with a fused kernel if possible, and otherwise in query blocks.

        ``keep`` is the dropout mask. Returns the output and the log-sum-exp (None unless
        ``needs_log_sum``), both with positions before heads.
        """
        query, key, value = self.arrays
        if scale is None:
            scale = query.shape[-1] ** -0.5
        elif not isinstance(scale, numbers.Real):  # an array, which may be trained
            query, scale = (query * scale).astype(query.dtype), 1.0
        is_half = query.dtype.itemsize == 2  # every precision multiplies 16-bit floats exactly
        default_precision = None if is_half else jax.config.values["jax_default_matmul_precision"]
        bias, keep = self._like_scores("bias", bias), self._like_scores("dropout", keep)
        if bias is not None and not jnp.issubdtype(bias.dtype, jnp.floating):
            bias = bias.astype(float)
        # cuDNN has no float32, so the rarer forms of it stay in query blocks.
        is_plain = bias is None and key.shape == value.shape and precision is None
        is_fused = (
            keep is None
            and not needs_log_sum
            and min(self.num_queries, self.num_keys) >= MIN_LENGTH
            and (is_half or (query.dtype == jnp.float32 and is_plain))
        )
        kernel = Pass(band, float(scale), default_precision)

        def compute(arrays: Any, masks: Masks, bias: Any, keep: Any) -> Any:
            arrays = tuple(self._grouped(x.swapaxes(-3, -2)) for x in arrays)
            if is_fused:
                return self._ungrouped(attend(kernel, arrays, masks, bias=bias))
            output, log_sum = attend_in_strips(
                arrays, masks, band, float(scale), bias=bias, keep=keep, precision=precision
            )
            if needs_log_sum:
                return self._ungrouped(output), self._ungrouped(log_sum[..., None])
            return self._ungrouped(output)

        results = with_auto_axes(compute, jax.typeof(query))((query, key, value), masks, bias, keep)
        return (results[0], results[1][..., 0]) if needs_log_sum else (results, None)

    def _integers(self, name: str, x: Any, shape: tuple[int, ...]) -> jax.Array:
        x = jnp.asarray(x)
        # JAX gives arrays without a batch a dim of size 1, and wants lengths for it.
        if x.shape not in (shape, shape or (1,)) or not jnp.issubdtype(x.dtype, jnp.integer):
            raise ValueError(
                f"{self.caller}: {name}: expected integers {list(shape)}, got {x.dtype} "
                f"{list(x.shape)}"
            )
        return x.reshape(shape).astype(jnp.int32)

    def _like_scores(self, name: str, x: Any) -> jax.Array | None:
        """An array that broadcasts to the scores, with their rank and with grouped heads."""
        if x is None:
            return None
        x, wanted = jnp.asarray(x), self.scores_shape
        # Give the shape the rank of the scores, by adding or dropping leading dims of size 1.
        shape = ((1,) * len(wanted) + x.shape)[-len(wanted) :]
        pairs = zip(shape, wanted, strict=True)
        if math.prod(shape) != x.size or any(size not in (1, full) for size, full in pairs):
            raise ValueError(
                f"{self.caller}: {name}: expected a shape that broadcasts to [*batch, heads, "
                f"queries, keys] = {list(wanted)}, got {list(x.shape)}"
            )
        return self._grouped(x.reshape(shape))

    def _grouped(self, x: jax.Array) -> jax.Array:
        """[..., heads, rows, columns] → [..., kv_heads, group, rows, columns]; 1 head stays 1."""
        return x.reshape(*x.shape[:-3], min(self.kv_heads, x.shape[-3]), -1, *x.shape[-2:])

    def _ungrouped(self, x: jax.Array) -> jax.Array:
        """[*batch, kv_heads, group, queries, width] → [*batch, queries, heads, width]."""
        return x.reshape(*self.batch, self.heads, *x.shape[-2:]).swapaxes(-3, -2)
