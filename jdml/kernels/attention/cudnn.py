"""cuDNN's fused attention for NVIDIA GPUs, as separate forward and backward passes on one device.

``jax.nn.dot_product_attention`` rounds the log-sum-exp of the scores to 16 bits, which is too
coarse for merging tiles, and hides it from ``jax.checkpoint``. This module therefore calls the
underlying function. Call both passes where every mesh axis is manual, because JAX's partitioning of
the kernel fails if only some are. Under ``vmap`` they process one element at a time, because JAX's
batching rule fails on masks; a training step maps over workers, of which a device has only one.
"""

import functools
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import jax
import jax.numpy as jnp
from jax.custom_batching import sequential_vmap

from jdml._internals.kernels import cudnn_module, pullback_at
from jdml.kernels.attention.visible import padded
from jdml.sharding.platforms import first_device, platform
from jdml.sharding.programs.gpus import get_gpu_generation

DTYPES = (jnp.bfloat16, jnp.float16)
_Operands = Sequence[jax.Array]


def runs_on(device: Any) -> bool:
    """Whether ``device`` is an NVIDIA GPU with compute capability 8 (Ampere) or later."""
    return _generation(device) >= 8


def _generation(device: Any) -> int:
    """The major compute capability of an NVIDIA GPU; 0 for other devices."""
    if device.platform != "gpu":
        return 0
    if not hasattr(device, "compute_capability"):  # a device of an abstract mesh has only a kind
        return get_gpu_generation(device.device_kind)
    major = str(device.compute_capability).partition(".")[0]  # AMD's: "gfx942"
    return int(major) if major.isdigit() else 0


def runs_in_region() -> bool:
    """Whether the surrounding ``shard_map`` is manual over all axes, on supported GPUs."""
    mesh, local = jax.sharding.get_abstract_mesh(), jax.local_devices()[0]
    if not mesh.are_all_axes_manual or platform(mesh) != "gpu":
        return False
    return local.platform != "gpu" or runs_on(local)  # without GPUs, programs are only compiled


def supports(
    dtype: Any, head_dim: int, softcap: float | None, masked: bool = False, device: Any = None
) -> bool:
    """Checks whether cuDNN implements the forward and backward pass for these settings.

    Assumes that ``runs_on`` accepts the device, which defaults to the current one. ``masked`` is
    True if the kernel is given an explicit mask array.
    """
    if jnp.dtype(dtype) not in DTYPES or head_dim % 8 or softcap is not None:
        return False
    if head_dim <= 128:
        return True
    # JAX accepts up to 256 on every GPU from Hopper on, but cuDNN has fewer backward passes.
    generation = _generation(device or first_device())
    if generation == 10:
        return head_dim == 256 and not masked and cudnn_module().check_cudnn_version() >= 92300
    return generation == 9 and head_dim <= 256


def supports_bias(head_dim: int, device: Any) -> bool:
    """Checks whether cuDNN computes the gradient of a bias, which JAX always requests.

    JAX verifies it for every way of broadcasting over examples and heads only from Hopper on.
    """
    return _generation(device) >= 9 and head_dim <= 128


def padded_width(arrays: Sequence[Any]) -> int:
    """Returns the head_dim at which the kernel runs for these queries, keys and values.

    cuDNN has backward passes for only a few unequal widths, so all three are padded with zeros.
    """
    width = max(x.shape[-1] for x in arrays[:3])
    return width + -width % 8


@dataclass(frozen=True)
class Kernel:
    """The cuDNN kernel with its built-in causal and window masks, which skip masked scores.

    Both passes take ``arrays``: queries [batch, heads, seq, head_dim], and keys and values [batch,
    kv_heads, seq, head_dim]; and ``mask``: None, or bool [batch or 1, heads or 1, seq, seq],
    which is True for visible keys. JAX rejects the backward pass for an odd ``seq``. A fourth array
    is a bias, shaped like a mask and with the dtype of the queries.

    Attributes:
      causal: whether a query attends only to its own and earlier positions.
      window: a query attends to itself and the ``window - 1`` positions before it. It needs
        ``causal``, and some versions of cuDNN reject it together with a ``mask``.
      scale: the factor of the scores; None means ``1 / sqrt(head_dim)``.
    """

    causal: bool
    window: int | None = None
    scale: float | None = None

    def forward(self, arrays: _Operands, mask: jax.Array | None) -> tuple[jax.Array, jax.Array]:
        """The output, as wide as the values, and the log-sum-exp, float32 [batch, heads, seq].

        Both are undefined for queries whose keys are all masked.
        """

        @sequential_vmap
        def run(arrays: _Operands, mask: jax.Array | None) -> tuple[jax.Array, jax.Array]:
            output, log_sum = self._call(_to_kernel(arrays), mask, arrays[0].shape[-1])
            return _from_kernel(output, arrays[2]), log_sum

        return run(arrays, mask)

    def backward(
        self,
        arrays: _Operands,
        mask: jax.Array | None,
        output: jax.Array,
        log_sum: jax.Array,
        gradient: jax.Array,
    ) -> Any:
        """The gradients of ``arrays``, for the ``gradient`` of the output.

        If the keys are only a subset of the keys that the queries attend to, ``output`` and
        ``log_sum`` must be computed over all keys. The result is then the subset's contribution to
        the gradients.
        """

        @sequential_vmap
        def run(
            arrays: _Operands, mask: Any, output: Any, log_sum: Any, gradient: Any
        ) -> _Operands:
            call = functools.partial(self._call, mask=mask, head_dim=arrays[0].shape[-1])
            width = padded_width(arrays)
            output, gradient = (padded(x, width, -1).swapaxes(1, 2) for x in (output, gradient))
            pull_back = pullback_at(call, _to_kernel(arrays), (output, log_sum))
            (gradients,) = pull_back((gradient, jnp.zeros_like(log_sum)))
            return *map(_from_kernel, gradients[:3], arrays), *gradients[3:]

        return run(arrays, mask, output, log_sum, gradient)

    def _call(
        self, arrays: _Operands, mask: jax.Array | None, head_dim: int
    ) -> tuple[jax.Array, jax.Array]:
        masks = cudnn_module().MaskType
        return cudnn_module().dot_product_attention(
            *arrays,
            mask=mask,
            scale=head_dim**-0.5 if self.scale is None else self.scale,
            mask_type=masks.CAUSAL if self.causal else masks.NO_MASK,
            sliding_window_length=self.window,
            return_residual=True,
        )


def _to_kernel(arrays: _Operands) -> _Operands:
    """Pads queries, keys and values, and puts positions first, as the projections have them."""
    width = padded_width(arrays)
    return *(padded(x, width, -1).swapaxes(1, 2) for x in arrays[:3]), *arrays[3:]


def _from_kernel(x: jax.Array, like: jax.Array) -> jax.Array:
    """Puts heads before positions, and restores the width of ``like``."""
    return x.swapaxes(1, 2)[..., : like.shape[-1]]
