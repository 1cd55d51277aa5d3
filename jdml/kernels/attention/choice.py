"""Chooses between cuDNN, splash and the loop over tiles, and explains why no kernel runs."""

from typing import Any, Literal, NamedTuple

import jax
import jax.numpy as jnp

from jdml.kernels.attention import cudnn, splash
from jdml.runtime.optimizing import is_optimizing

MIN_SPLASH_LENGTH = 1024
"""The fewest queries and keys for which splash runs.

Published training runs on v6e (github.com/vlasenkoalexey/tpu_performance_autoresearch_wiki) have
0.3 to 2.7 % more throughput with it than with XLA's attention at 1,024 tokens (Gemma 4, Llama 3),
and 8.5 % more at 2,048 (Qwen3). So the gain ends at about this length. MaxText's recipes for v5e
use it at 2,048, and MaxDiffusion likewise needs both enough queries and enough keys.
"""


class Choice(NamedTuple):
    """An implementation of attention.

    Attributes:
      name: the fused kernel, or "tiled" for the loop over tiles.
      reason: why no kernel runs; empty if one does.
      remedy: what the user can change to get a kernel; empty if the model or device rules it out.
    """

    name: Literal["cudnn", "splash", "tiled"]
    reason: str = ""
    remedy: str = ""


NO_KERNELS = Choice("tiled", "jdml's kernels are turned off")


class Needs(NamedTuple):
    """What a kernel has to support.

    ``length`` is the number of queries or of keys, whichever is smaller. ``is_masked`` is True if
    cuDNN would need a mask array. ``allows_kernel`` is False in a program without optimizations.
    """

    dtype: Any
    head_dim: int
    length: int
    softcap: float | None = None
    is_masked: bool = False
    has_bias: bool = False
    precision: str | None = None
    allows_kernel: bool = True


def choose_implementation(device: Any, needs: Needs) -> Choice:
    """Returns the fastest implementation on ``device``.

    Obstacles without a remedy come first, so that following a remedy does lead to a kernel.
    """
    if device.platform != "cpu" and not (needs.allows_kernel and is_optimizing()):
        return NO_KERNELS
    if device.platform == "tpu":
        choice = _choose_on_tpu(device, needs)
    elif cudnn.runs_on(device):
        choice = _choose_on_gpu(device, needs)
    elif device.platform == "gpu":
        choice = Choice("tiled", "cuDNN needs an NVIDIA GPU of compute capability 8.0 or later")
    else:
        choice = Choice("tiled", f"{device.platform.upper()}s have no attention kernel")
    if choice.name != "tiled" and needs.precision:
        reason = f"no kernel has the matmul precision {needs.precision!r}"
        return Choice("tiled", reason, "use the default precision in attention")
    return choice


def _choose_on_tpu(device: Any, needs: Needs) -> Choice:
    # JAX's own tests of splash exclude these generations.
    if getattr(device, "device_kind", None) in ("TPU v2", "TPU v3"):
        return Choice("tiled", "splash needs a TPU v4 or later")
    if needs.has_bias:
        return Choice("tiled", "splash takes no bias")
    if needs.length < MIN_SPLASH_LENGTH:
        return Choice("tiled", f"splash is used from {MIN_SPLASH_LENGTH:,} queries and keys")
    if not splash.largest_block(needs.head_dim, needs.dtype):
        return Choice("tiled", f"splash has too little VMEM for a head_dim of {needs.head_dim}")
    if jax.config.values["jax_enable_x64"]:  # Its indices would be int64, which Mosaic lacks.
        return Choice("tiled", "splash cannot be lowered in 64-bit mode", "turn jax_enable_x64 off")
    if jnp.dtype(needs.dtype) == jnp.float16:
        return Choice("tiled", "splash does not support float16", "compute attention in bfloat16")
    return Choice("splash")


def _choose_on_gpu(device: Any, needs: Needs) -> Choice:
    if needs.softcap is not None:
        # JAX's score_mod could express it. But XLA compiles its backward pass only if that reads
        # the forward call's result directly, which a scan over layers already prevents.
        return Choice("tiled", "cuDNN takes no soft cap")
    if needs.has_bias and not cudnn.supports_bias(needs.head_dim, device):
        reason = "cuDNN takes a bias only on an H100 or later, and for a head_dim up to 128"
        return Choice("tiled", reason)
    if not cudnn.supports(jnp.bfloat16, needs.head_dim, None, needs.is_masked, device):
        form = f"a head_dim of {needs.head_dim}" + " with a mask" * needs.is_masked
        return Choice("tiled", f"cuDNN does not support {form} on this GPU")
    if jnp.dtype(needs.dtype) not in cudnn.DTYPES:
        reason = f"cuDNN does not support {jnp.dtype(needs.dtype)}"
        remedy = 'pass precision="bfloat16", or cast queries, keys and values to bfloat16'
        return Choice("tiled", reason, remedy)
    return Choice("cudnn")
