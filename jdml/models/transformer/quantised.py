"""Frozen kernels in 8 or 4 bits, which are converted to floats only where they are used.

A kernel is split into blocks of 64 consecutive inputs of one output. Each block has a float32
scale, its largest magnitude, and each element has the code of the nearest level::

    kernel ≈ scale · level[code]
    int8   255 equally spaced levels from −1 to 1                       1.06 bytes per element
    nf4    16 levels at quantiles of the normal distribution, with 0    0.56 bytes per element

Codes and scales have the dims of the kernel and are sharded like it. Their values do not depend on
the mesh.

Reference: Dettmers et al., "QLoRA: Efficient Finetuning of Quantized LLMs", 2023.
"""

from statistics import NormalDist
from typing import Any, Literal

import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx
from jax.custom_derivatives import SymbolicZero
from jax.sharding import PartitionSpec as P

from jdml.sharding import constrain
from jdml.sharding.constrain import automatic_axes

Format = Literal["int8", "nf4"]

BLOCK = 64
PER_BYTE: dict[Format, int] = {"int8": 1, "nf4": 2}


def _normal_floats() -> np.ndarray:
    """Seven negative levels, 0, and eight positive ones."""
    last = 1 - (1 / 30 + 1 / 32) / 2  # the outermost quantile
    below, above = (
        np.array([NormalDist().inv_cdf(p) for p in np.linspace(0.5, last, n + 1)]) for n in (7, 8)
    )
    return np.concatenate([-below[:0:-1] / below[-1], above / above[-1]]).astype(np.float32)


NF4 = _normal_floats()


class Frozen(nnx.Variable):
    """Codes or scales. They are not an ``nnx.Param``, so that Flax does not train them."""


class Quantised(nnx.Module):
    """Takes the place of a kernel's ``nnx.Param``; ``kernel[...]`` is its value in float32.

    Args:
      codes: int8, or uint8 with two consecutive NF4 codes each, the first in the low bits.
      scales: float32, one for each block.
      format: ``"int8"`` or ``"nf4"``.
      dim: the dim that is split into blocks, counted from the end (negative).
      size: the size of this dim in the kernel.
    """

    def __init__(self, codes: Frozen, scales: Frozen, format: Format, dim: int, size: int):
        self.codes, self.scales = codes, scales
        self.format, self.dim, self.size = format, dim, size

    @property
    def shape(self) -> tuple[int, ...]:
        """The shape of the kernel."""
        return resized(self.codes.shape, self.dim, self.size)

    @property
    def ndim(self) -> int:
        """The number of the kernel's dims."""
        return len(self.shape)

    def __getitem__(self, index: Any) -> jax.Array:
        return self.decode(self.codes[...], self.scales[...])[index]

    def gathered(self) -> jax.Array:
        """The kernel with the sharding of activations; FSDP sends codes instead of floats."""
        codes, scales = (
            constrain(x[...], *x.get_metadata()["out_sharding"][-x.ndim :])
            for x in (self.codes, self.scales)
        )
        return self.decode(codes, scales)

    def decode(self, codes: Any, scales: Any) -> jax.Array:
        """The values of these codes and scales, which may be those of a single layer."""
        return _decode(codes, _constant(scales), self.format, self.dim, self.size)


def resized(shape: tuple[int, ...], dim: int, size: int) -> tuple[int, ...]:
    """The shape with another size in one dim."""
    sizes = list(shape)
    sizes[dim] = size
    return tuple(sizes)


def encode(kernel: np.ndarray, format: Format, dim: int) -> tuple[np.ndarray, np.ndarray]:
    """Codes and scales of a float32 kernel whose size in ``dim`` is a multiple of ``BLOCK``.

    This runs on the host, so that the codes are the same for every kind of device.
    """
    rows = np.moveaxis(kernel, dim, 0)
    codes, scales = [], []
    for block in rows.reshape(-1, BLOCK, *rows.shape[1:]):  # a block stays in the CPU's cache
        scale = np.abs(block).max(axis=0)
        unit = block / np.where(scale > 0, scale, 1)
        if format == "int8":
            codes.append(np.rint(127 * unit).astype(np.int8))
        else:
            code = np.zeros(unit.shape, np.uint8)
            # The index of the nearest level is the number of midpoints below the value.
            for middle in (NF4[:-1] + NF4[1:]) / 2:
                code += unit > middle
            codes.append(code[0::2] | code[1::2] << 4)
        scales.append(scale)
    return np.moveaxis(np.concatenate(codes), 0, dim), np.moveaxis(np.stack(scales), 0, dim)


@jax.jit(static_argnums=(2, 3, 4))
def _decode(codes: jax.Array, scales: jax.Array, format: Format, dim: int, size: int) -> jax.Array:
    def spread(x: jax.Array, times: int) -> jax.Array:
        """Repeats each element along the dim of blocks."""
        x = jnp.repeat(x, times, axis=dim)
        if x.shape[dim] == size:
            return x
        return _undivided(jax.lax.slice_in_dim(_undivided(x, dim), 0, size, axis=dim), dim)

    if format == "int8":
        return codes.astype(jnp.float32) * spread(scales / 127, BLOCK)
    # Each byte is repeated twice. Even positions use its low 4 bits, and odd ones its high 4 bits.
    shifts = 4 * (jnp.arange(size, dtype=jnp.int32) % 2).reshape(
        resized((1,) * codes.ndim, dim, size)
    )
    return _levels(spread(codes, 2).astype(jnp.int32) >> shifts) * spread(scales, BLOCK)


def _undivided(x: jax.Array, dim: int) -> jax.Array:
    """Replicates ``dim`` so that it can be sliced inside a pipeline stage.

    XLA slices a sharded dim with a collective-permute, which would wait for all stages.
    """
    if not automatic_axes():
        return x
    entries = [None if n == dim else P.UNCONSTRAINED for n in range(-x.ndim, 0)]
    return jax.lax.with_sharding_constraint(x, P(*entries))


def _levels(codes: jax.Array) -> jax.Array:
    """``NF4[codes & 15]``, selected by one bit after the other.

    A gather is slow on TPUs. ``jnp.where`` would broadcast each level to the shape of the kernel,
    and JAX would keep these arrays outside the loop over layers.
    """
    levels: list[Any] = list(NF4.view(np.int32))
    for bit in range(4):
        # Each bit halves the candidates. `mask` is all ones where the bit is set, so the bitwise
        # expression selects `high` there and `low` elsewhere.
        mask = -(codes >> bit & 1)
        pairs = zip(levels[0::2], levels[1::2], strict=True)
        levels = [mask & (low ^ high) ^ low for low, high in pairs]
    return jax.lax.bitcast_convert_type(levels[0], jnp.float32)


@jax.custom_jvp
def _constant(scales: jax.Array) -> jax.Array:
    """Returns ``scales`` unchanged, and raises an error if they are differentiated."""
    return scales


def _refuse_gradient(primals: Any, tangents: Any) -> Any:
    if not isinstance(tangents[0], SymbolicZero):
        raise ValueError(
            "kernels in frozen_dtype='int8' or 'nf4' cannot be trained. Train adapters with "
            "frozen=all_but('/lora/'), or load the model with another frozen_dtype"
        )
    return primals[0], tangents[0]


_constant.defjvp(_refuse_gradient, symbolic_zeros=True)
