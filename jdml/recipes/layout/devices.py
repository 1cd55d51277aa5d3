"""Initializes the devices of a command, and chooses their default compute dtype."""

import sys
from typing import Any

import jax

from jdml.models import TransformerConfig
from jdml.models.transformer.config import Dtype
from jdml.recipes.layout.options import LayoutOptions
from jdml.recipes.parse.unset import as_given, is_unset
from jdml.runtime.hosts import initialize
from jdml.sharding import gpu_devices


def start_devices(options: LayoutOptions) -> list[Any]:
    """The devices of a run: those of all processes, simulated ones, or the GPUs of ``--gpus``."""
    if options.gpus is not None:
        jax.config.update("jax_platforms", "cpu")  # so that the plugin opens no device
        name, _, number = options.gpus.partition(":")
        return gpu_devices(name, int(number or 1))
    if initialize().num_processes > 1:
        return jax.devices()
    try:
        jax.config.update("jax_num_cpu_devices", as_given(options.simulate))
    except RuntimeError:  # the calling program has used JAX, which fixes the devices
        differs = jax.default_backend() == "cpu" and jax.device_count() != options.simulate
        if differs and not is_unset(options.simulate):
            print(
                f"--simulate {options.simulate} has no effect, because this process already uses "
                f"{jax.device_count()} devices; for that, start the run before using JAX.",
                file=sys.stderr,
            )
    return jax.devices()


def lacks_bfloat16(device: Any) -> bool:
    """Whether this is an NVIDIA GPU before Ampere, which multiplies bfloat16 as float32."""
    major = str(getattr(device, "compute_capability", "")).partition(".")[0]  # AMD's: "gfx942"
    return major.isdigit() and int(major) < 8


def usual_dtype(
    device: Any, pretrained: TransformerConfig | None = None, *, can_scale_loss: bool = True
) -> tuple[Dtype, str]:
    """Returns the default dtype of activations and matmuls on a device, and the reason for it."""
    if device.platform == "cpu":
        return "float32", ""
    if not lacks_bfloat16(device):
        return "bfloat16", "for accelerators"
    reason = f"a {device.device_kind} has no bfloat16"
    if not can_scale_loss:
        return "float32", f"{reason}, and this run cannot scale its loss for float16"
    if pretrained is not None and pretrained.scale_embeddings:  # only Gemma has this
        return "float32", f"{reason}, and Gemma's activations can overflow in float16"
    return "float16", reason
