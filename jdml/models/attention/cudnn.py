"""cuDNN's fused attention for NVIDIA GPUs, as separate forward and backward passes on one device.

``jax.nn.dot_product_attention`` rounds the log-sum-exp of the scores to 16 bits, which is too
coarse for merging tiles, and hides it from ``jax.checkpoint``. This module therefore calls the
underlying function. Call both passes where every mesh axis is manual, because JAX's partitioning of
the kernel fails if only some are. Under ``vmap`` they process one element at a time, because JAX's
batching rule fails on masks; a training step maps over workers, of which a device has only one.
"""

import functools
from dataclasses import dataclass
from typing import Any

import jax
import jax.numpy as jnp
from jax.custom_batching import sequential_vmap

from jdml._internals.kernels import cudnn_module, pullback_at
from jdml.models.attention.form import Arrays
from jdml.sharding.platforms import first_device, platform
from jdml.sharding.programs.gpus import get_gpu_generation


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
    if jnp.dtype(dtype) not in (jnp.bfloat16, jnp.float16) or head_dim % 8 or softcap is not None:
        return False
    if head_dim <= 128:
        return True
    # JAX accepts up to 256 on every GPU from Hopper on, but cuDNN has fewer backward passes.
    generation = _generation(device or first_device())
    if generation == 10:
        return head_dim == 256 and not masked and cudnn_module().check_cudnn_version() >= 92300
    return generation == 9 and head_dim <= 256


@dataclass(frozen=True)
class Kernel:
    """The cuDNN kernel with its built-in causal and window masks, which skip masked scores.

    Both passes take ``arrays``: queries [batch, heads, seq, head_dim], and keys and values [batch,
    kv_heads, seq, head_dim]; and ``mask``: None, or bool [batch or 1, heads or 1, seq, seq],
    which is True for visible keys. JAX rejects the backward pass for an odd ``seq``.

    Attributes:
      causal: whether a query attends only to its own and earlier positions.
      window: a query attends to itself and the ``window - 1`` positions before it. It needs
        ``causal``, and some versions of cuDNN reject it together with a ``mask``.
      scale: the factor of the scores; None means ``1 / sqrt(head_dim)``.
    """

    causal: bool
    window: int | None = None
    scale: float | None = None

    def forward(self, arrays: Arrays, mask: jax.Array | None) -> tuple[jax.Array, jax.Array]:
        """The output, like the queries, and the log-sum-exp, float32 [batch, heads, seq].

        Both are undefined for queries whose keys are all masked.
        """

        @sequential_vmap
        def run(arrays: Arrays, mask: jax.Array | None) -> tuple[jax.Array, jax.Array]:
            output, log_sum = self._call(_swap(arrays), mask)
            return _swap(output), log_sum

        return run(arrays, mask)

    def backward(
        self,
        arrays: Arrays,
        mask: jax.Array | None,
        output: jax.Array,
        log_sum: jax.Array,
        gradient: jax.Array,
    ) -> Arrays:
        """The gradients of ``arrays``, for the ``gradient`` of the output.

        If the keys are only a subset of the keys that the queries attend to, ``output`` and
        ``log_sum`` must be computed over all keys. The result is then the subset's contribution to
        the gradients.
        """

        @sequential_vmap
        def run(arrays: Arrays, mask: Any, output: Any, log_sum: Any, gradient: Any) -> Arrays:
            call = functools.partial(self._call, mask=mask)
            pull_back = pullback_at(call, _swap(arrays), (_swap(output), log_sum))
            return _swap(pull_back((_swap(gradient), jnp.zeros_like(log_sum)))[0])

        return run(arrays, mask, output, log_sum, gradient)

    def _call(self, arrays: Arrays, mask: jax.Array | None) -> tuple[jax.Array, jax.Array]:
        masks = cudnn_module().MaskType
        return cudnn_module().dot_product_attention(
            *arrays,
            mask=mask,
            scale=arrays[0].shape[-1] ** -0.5 if self.scale is None else self.scale,
            mask_type=masks.CAUSAL if self.causal else masks.NO_MASK,
            sliding_window_length=self.window,
            return_residual=True,
        )


def _swap(arrays: Any) -> Any:
    """Swaps heads and positions. The kernel has positions first, as the projections have."""
    return jax.tree.map(lambda x: x.swapaxes(1, 2), arrays)
