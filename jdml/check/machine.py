"""What a bug report needs to know of the machine, and whether JAX has found its accelerators."""

import collections
import os
import platform
from collections.abc import Sequence
from importlib.metadata import version
from typing import Any

import jax

from jdml import __version__
from jdml.check.finding import Check, Finding
from jdml.runtime.extras import install_command
from jdml.runtime.local_gpus import nvidia_gpus

_PACKAGES = ("jax", "jaxlib", "flax", "optax", "orbax-checkpoint")
# Other variables of JAX and NCCL may hold addresses, which do not belong in a public report.
_VARIABLES = ("XLA_", "LIBTPU_INIT_ARGS", "JAX_PLATFORMS", "NCCL_P2P_", "NCCL_IB_DISABLE")


def describe(devices: Sequence[Any], dtype: str) -> list[str]:
    """Lines on the versions, the devices and the settings."""
    packages = ", ".join(f"{name} {version(name)}" for name in _PACKAGES)
    kinds = collections.Counter(device.device_kind for device in devices)
    listed = " and ".join(f"{count} × {kind}" for kind, count in kinds.items())
    local = jax.local_devices()[0]
    if limit := (local.memory_stats() or {}).get("bytes_limit"):
        listed += f" with {limit / 1e9:.3g} GB each for JAX"
    runtime = " ".join(local.client.platform_version.split())
    processes = "1 process" if jax.process_count() == 1 else f"{jax.process_count()} processes"
    return [
        f"jdml {__version__}, {packages}",
        f"Python {platform.python_version()} on {platform.platform()}",
        f"{listed} in {processes} ({runtime}); computing in {dtype}",
        *(f"{name}={x}" for name, x in sorted(os.environ.items()) if name.startswith(_VARIABLES)),
    ]


def checks(devices: Sequence[Any]) -> list[Check]:
    """Without its plugin JAX computes on the CPU, and all other checks pass there."""

    def run() -> Finding:
        if devices[0].platform != "cpu":
            return Finding("ok", f"JAX uses {len(devices)}")
        if jax.config.values["jax_platforms"] != "cpu" and (gpus := nvidia_gpus()):
            return Finding("FAILED", f"the driver has {len(gpus)} GPUs, but JAX uses the CPU")
        return Finding("skipped", f"JAX has none; {len(devices)} devices are simulated on the CPU")

    remedy = f"{install_command('cuda')}, which needs NVIDIA's driver 580 or later."
    return [Check("accelerators", run, remedy)]
