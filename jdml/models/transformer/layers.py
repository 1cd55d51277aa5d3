"""Basic layers: dense projection, norms, embeddings and dropout.

Every parameter is created in float32 and has logical names for its dims, from which the sharding
rules derive its sharding. With ``eager_sharding=False`` the names are only metadata, so that a
module can also be created without a mesh. Frozen kernels may be stored in bfloat16 or quantized.
"""

import math

import jax
import jax.numpy as jnp
from flax import nnx
from jax.ad_checkpoint import checkpoint_name
from jax.sharding import PartitionSpec as P

from jdml.models.lookup import divided_axes, exchanged_rows
from jdml.models.products import product
from jdml.models.transformer.config import Matmul, TransformerConfig
from jdml.models.transformer.fp8 import check_backend, fp8_matmul
from jdml.models.transformer.quantised import Quantised
from jdml.models.transformer.remat import PRODUCT
from jdml.sharding import call_gathered, constrain
from jdml.sharding.constrain import automatic_axes, current_param_rules
from jdml.sharding.operations.gathered import current_fsdp_codec, shard_map_gathered
from jdml.sharding.operations.region import count_activation_shards
from jdml.sharding.platforms import platform
from jdml.sharding.rules import Names


def param(value: jax.Array, names: Names) -> nnx.Param:
    """A parameter whose dims have these logical names."""
    return nnx.Param(value, out_sharding=names, eager_sharding=False)


def truncated_normal(key: jax.Array, shape: tuple[int, ...], std: float) -> jax.Array:
    """A normal truncated at two standard deviations, scaled to a standard deviation of ``std``."""
    cut = jax.random.truncated_normal(key, -2.0, 2.0, shape, jnp.float32)
    return cut * (std / 0.87962566)  # standard deviation after truncation


def check_floats(name: str, x: jax.Array, *dims: int | str) -> None:
    """Raises ``ValueError`` unless x has floats of this shape; a dim with a name has any size."""
    fits = all(isinstance(dim, str) or dim == n for dim, n in zip(dims, x.shape, strict=False))
    if not (fits and x.ndim == len(dims) and jnp.issubdtype(x.dtype, jnp.floating)):
        shape = ", ".join(map(str, dims))
        raise ValueError(f"{name}: expected floats [{shape}], got {x.dtype}{list(x.shape)}")


class Dense(nnx.Module):
    """``y = x @ kernel``, or ``x @ kernel + bias``.

    Args:
      inputs: sizes of the contracted dims, the last ones of ``x``.
      outputs: sizes of the dims that replace them.
      names: logical names of the kernel's dims, ``inputs`` then ``outputs``; the bias has the
        latter.
      key: typed key.
      bias: add a bias, which starts at 0.
      scale, std: the kernel's standard deviation is ``scale * std``; None for ``1 / sqrt(fan in)``.
      flatten: see ``TransformerConfig.flatten_tokens``.
      matmul: see ``TransformerConfig.matmul``.
    """

    def __init__(
        self,
        inputs: tuple[int, ...],
        outputs: tuple[int, ...],
        names: tuple[str | None, ...],
        key: jax.Array,
        *,
        bias: bool = False,
        scale: float = 1.0,
        std: float | None = None,
        flatten: bool = True,
        matmul: Matmul = "dtype",
    ):
        self.matmul = matmul
        self.num_inputs, self.num_outputs = len(inputs), len(outputs)
        self.flatten = flatten
        std = scale / math.sqrt(math.prod(inputs)) if std is None else scale * std
        self.kernel: nnx.Param | Quantised = param(
            truncated_normal(key, inputs + outputs, std), names
        )
        self.bias = nnx.data(
            param(jnp.zeros(outputs, jnp.float32), names[len(inputs) :]) if bias else None
        )

    def weights(self) -> jax.Array:
        """The kernel that a call multiplies with: [*inputs, *outputs]."""
        return self.kernel[...]

    def __call__(self, x: jax.Array) -> jax.Array:
        """``x`` [..., *inputs] → [..., *outputs], in the dtype of ``x``."""
        kernel = self.kernel
        # The checkpoint makes the backward pass upcast a low-precision kernel again, instead of
        # saving the upcast kernels of all layers.
        if isinstance(kernel, Quantised):
            y = jax.checkpoint(lambda x: self._product(x, kernel.gathered()))(x)
        elif kernel.dtype.itemsize < x.dtype.itemsize:
            y = jax.checkpoint(lambda x: self._gathered_product(x, kernel))(x)
        else:
            y = self._gathered_product(x, kernel)
        return y if self.bias is None else y + self.bias[...].astype(y.dtype)

    def _gathered_product(self, x: jax.Array, kernel: nnx.Param) -> jax.Array:
        """Multiplies by the kernel, which is all-gathered through the FSDP codec if one is set."""
        if current_fsdp_codec() is None:
            return self._product(x, kernel[...])
        names = P(*kernel.get_metadata()["out_sharding"][-kernel.ndim :])
        y = call_gathered(lambda whole, x: self._product(x, whole), kernel[...], x, names=names)
        return checkpoint_name(y, PRODUCT)

    def _product(self, x: jax.Array, kernel: jax.Array) -> jax.Array:
        """Contracts the last ``num_inputs`` dims of ``x`` with the kernel, as one matmul."""
        outputs = kernel.shape[self.num_inputs :]
        leading_shape = x.shape[: x.ndim - self.num_inputs]
        kernel = kernel.reshape(-1, math.prod(outputs))
        x = x.reshape(*((-1,) if self.flatten else leading_shape), kernel.shape[0])
        if self.matmul == "dtype":
            y = product(x, kernel.astype(x.dtype))
        else:
            if self.matmul == "fp8":
                check_backend()
            y = fp8_matmul(x, kernel.astype(jnp.float32))
        return y.reshape(*leading_shape, *outputs)


def projection(
    config: TransformerConfig,
    inputs: tuple[int, ...],
    outputs: tuple[int, ...],
    names: tuple[str | None, ...],
    rngs: nnx.Rngs,
    *,
    bias: bool = False,
    residual: bool = False,
) -> Dense:
    """Creates a layer's ``Dense``; ``residual`` scales its initial weights down with depth."""
    return Dense(
        inputs,
        outputs,
        names,
        rngs.params(),
        bias=bias,
        scale=1 / math.sqrt(2 * config.num_layers) if residual else 1.0,
        std=config.init_std,
        flatten=config.flatten_tokens,
        matmul=config.matmul,
    )


def normalised(x: jax.Array, epsilon: float, dims: int | tuple[int, ...] = -1) -> jax.Array:
    """``x / sqrt(mean(x²) + epsilon)``, in float32."""
    wide = x.astype(jnp.float32)
    factor = jax.lax.rsqrt(jnp.mean(wide * wide, axis=dims, keepdims=True) + epsilon)
    return wide * jnp.broadcast_to(factor, x.shape)


def _broadcast_to_tokens(scale: jax.Array, shape: tuple[int, ...]) -> jax.Array:
    """Broadcasts ``scale``; on GPUs its gradient is first summed over groups of positions.

    For one sum over all tokens, XLA would write the per-token gradients in float32 and read them
    again.
    """
    group = 128
    on_gpu = current_param_rules() is not None and platform() == "gpu"
    if not on_gpu or len(shape) != 3 or shape[1] % (group * count_activation_shards("seq")):
        return jnp.broadcast_to(scale, shape)
    groups = jnp.broadcast_to(scale, (shape[0], shape[1] // group, shape[2]))
    groups = jax.lax.optimization_barrier(constrain(groups, "batch", P.UNCONSTRAINED, None))
    return jnp.repeat(groups, group, axis=1)


class RMSNorm(nnx.Module):
    """``x / sqrt(mean(x²) + epsilon) * scale`` over the last dim, computed in float32.

    With ``zero_centered`` the factor is ``1 + scale``, and ``scale`` starts at 0.

    Reference: Zhang and Sennrich, "Root Mean Square Layer Normalization", 2019.
    """

    def __init__(
        self,
        size: int,
        *,
        epsilon: float,
        zero_centered: bool = False,
        name: str | None = "embed",
    ):
        self.epsilon = epsilon
        self.zero_centered = zero_centered
        start = jnp.zeros if zero_centered else jnp.ones
        self.scale = param(start((size,), jnp.float32), (name,))

    def __call__(self, x: jax.Array) -> jax.Array:
        """``x`` [..., size], same dtype out."""
        wide = normalised(x, self.epsilon)
        scale = 1 + self.scale[...] if self.zero_centered else self.scale[...]
        return (wide * _broadcast_to_tokens(scale, x.shape)).astype(x.dtype)


class NormAcrossHeads(nnx.Module):
    """``RMSNorm`` of all heads together; ``name`` is the logical name of their dim."""

    def __init__(self, heads: int, head_dim: int, name: str, *, epsilon: float):
        self.epsilon = epsilon
        self.scale = param(jnp.ones((heads, head_dim), jnp.float32), (name, "head_dim"))

    def __call__(self, x: jax.Array) -> jax.Array:
        """``x`` [batch, heads, seq, head_dim], same dtype out."""
        return (normalised(x, self.epsilon, (1, 3)) * self.scale[...][:, None]).astype(x.dtype)


class Factors(nnx.Module):
    """A vector ``scale`` that starts at 1, and that optimizers treat like the scale of a norm."""

    def __init__(self, size: int):
        self.scale = param(jnp.ones((size,), jnp.float32), (None,))


class LayerNorm(nnx.Module):
    """``(x - mean) / sqrt(variance + epsilon) * scale + bias`` over the last dim, in float32.

    Reference: Ba, Kiros and Hinton, "Layer Normalization", 2016.
    """

    def __init__(self, size: int, *, epsilon: float, bias: bool = True):
        self.epsilon = epsilon
        self.scale = param(jnp.ones((size,), jnp.float32), ("embed",))
        self.bias = nnx.data(param(jnp.zeros((size,), jnp.float32), ("embed",)) if bias else None)

    def __call__(self, x: jax.Array) -> jax.Array:
        """``x`` [..., size], same dtype out."""
        wide = x.astype(jnp.float32)
        wide = wide - jnp.mean(wide, axis=-1, keepdims=True)
        variance = jnp.mean(wide * wide, axis=-1, keepdims=True)
        wide = wide * jax.lax.rsqrt(variance + self.epsilon) * self.scale[...]
        return (wide if self.bias is None else wide + self.bias[...]).astype(x.dtype)


def make_norm(config: TransformerConfig) -> RMSNorm | LayerNorm:
    """The norm that the configuration asks for, over ``embed_dim``."""
    if config.norm == "layer":
        return LayerNorm(config.embed_dim, epsilon=config.norm_epsilon, bias=config.bias)
    zero_centered = config.norm == "rms_zero_centered"
    return RMSNorm(config.embed_dim, epsilon=config.norm_epsilon, zero_centered=zero_centered)


def make_head_norm(
    config: TransformerConfig, heads: int, name: str
) -> RMSNorm | NormAcrossHeads | None:
    """The norm of queries or of keys, if the configuration asks for one."""
    if not config.query_key_norm:
        return None
    if config.parts.norm_across_heads:
        return NormAcrossHeads(heads, config.head_dim, name, epsilon=config.norm_epsilon)
    zero_centered = config.norm == "rms_zero_centered"
    return RMSNorm(
        config.head_dim, epsilon=config.norm_epsilon, zero_centered=zero_centered, name="head_dim"
    )


class Embed(nnx.Module):
    """A table of token vectors."""

    def __init__(self, vocab_size: int, embed_dim: int, key: jax.Array, *, std: float):
        table = truncated_normal(key, (vocab_size, embed_dim), std)
        self.embedding = param(table, ("vocab", "embed"))

    def weights(self) -> jax.Array:
        """The table: [vocab_size, embed_dim]."""
        return self.embedding[...]

    def __call__(self, tokens: jax.Array, dtype: jnp.dtype) -> jax.Array:
        """Ids [...] → vectors [..., embed_dim]; NaN for an id outside the vocabulary."""
        # If a large table has its columns sharded over batch axes, as in FSDP, the devices exchange
        # the rows that they look up instead of gathering the table.
        axes = divided_axes(self.embedding[...], tokens)
        if axes:
            return exchanged_rows(self.embedding[...], tokens, dtype, axes)

        def look_up(tokens: jax.Array, table: jax.Array) -> jax.Array:
            return jnp.take(table.astype(dtype), tokens, axis=0, mode="fill", fill_value=jnp.nan)

        if current_fsdp_codec() is not None:
            names = ("batch", *[None] * (tokens.ndim - 1))
            region = shard_map_gathered(look_up, [names], [(None, "embed")], (*names, None))
            return region(tokens, self.embedding[...])
        # Use the sharding of activations. If the ``embed`` dim of the table is sharded over an axis
        # of the batch, rows would otherwise be exchanged over all axes of the batch. The rows of
        # the table are replicated in regions that are manual over one axis and leave two or more
        # automatic, because XLA's partitioner would abort on a sharded table there.
        rows = "vocab" if len(automatic_axes()) < 2 else None
        return look_up(tokens, constrain(self.embedding[...].astype(dtype), rows, "embed"))


class LearnedPositions(nnx.Module):
    """A vector for each position, added to the token's."""

    def __init__(self, max_seq_len: int, embed_dim: int, key: jax.Array, *, std: float):
        self.table = param(truncated_normal(key, (max_seq_len, embed_dim), std), (None, "embed"))

    def __call__(self, start: jax.Array | int, num: int, dtype: jnp.dtype) -> jax.Array:
        """[num, embed_dim] of the positions from ``start`` on; NaN past the table's end.

        With ``start`` [batch, 1] the result also has a batch dim; positions below 0 are treated as
        0.
        """
        if isinstance(start, int) and start + num <= len(self.table[...]):
            return self._sharded_table(dtype)[start : start + num]
        return self.at(jnp.maximum(start + jnp.arange(num), 0), dtype)

    def at(self, places: jax.Array, dtype: jnp.dtype) -> jax.Array:
        """The vectors of positions [...], as [..., embed_dim]; NaN past the end of the table."""
        return jnp.take(self._sharded_table(dtype), places, axis=0, mode="fill", fill_value=jnp.nan)

    def _sharded_table(self, dtype: jnp.dtype) -> jax.Array:
        """The table with the sharding of activations, as in ``Embed``."""
        return constrain(self.table[...].astype(dtype), None, "embed")


class DropsInputs(nnx.Module):
    """Base class of submodules that apply dropout themselves; ``with_keys`` sets their key."""

    rate: float = 0.0
    key: jax.Array | None = None


def dropping(module: nnx.Module) -> list[DropsInputs]:
    """Returns the submodules that need a dropout key."""
    return [
        x for _, x in nnx.iter_graph(module, graph=True) if isinstance(x, DropsInputs) and x.rate
    ]


def with_keys[Module: nnx.Module](module: Module, key: jax.Array) -> Module:
    """Returns a copy of the module in which each submodule with dropout has a distinct key."""
    module = nnx.merge(*nnx.split(module))
    for number, part in enumerate(dropping(module)):
        part.key = nnx.data(jax.random.fold_in(key, number))
    return module


def dropout(x: jax.Array, rate: float, key: jax.Array | None) -> jax.Array:
    """Zeroes entries with probability ``rate`` and scales the others by ``1 / (1 - rate)``.

    Without a key, or at rate 0, the identity.
    """
    if key is None or rate == 0.0:
        return x
    keep = jax.random.bernoulli(key, 1.0 - rate, x.shape)
    return jnp.where(keep, x / (1.0 - rate), jnp.zeros_like(x))
