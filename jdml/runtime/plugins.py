"""Detects JAX's accelerator plugins and their installation problems, without importing JAX."""

import importlib.metadata
import importlib.util
import os
import re

from jdml.runtime.extras import installed_version, pip_command


def has_cpus_alone(platforms: str | None) -> bool:
    """Whether JAX will use CPUs only, with this value of ``JAX_PLATFORMS``."""
    if platforms:
        return platforms == "cpu"
    plugins = importlib.metadata.entry_points(group="jax_plugins")
    return not plugins and not may_use_tpus(platforms)


def may_use_tpus(platforms: str | None) -> bool:
    """Whether JAX will look for TPUs, with this value of ``JAX_PLATFORMS``."""
    if platforms:
        return "tpu" in platforms.split(",")
    return "TPU_LIBRARY_PATH" in os.environ or importlib.util.find_spec("libtpu") is not None


def plugin_faults() -> list[str]:
    """Returns a message for each duplicate or outdated plugin, with the command that fixes it."""
    jax, jaxlib, libtpu = map(installed_version, ("jax", "jaxlib", "libtpu"))
    packages = {x: (f"jax-{x}-plugin", f"jax-{x}-pjrt") for x in ("cuda12", "cuda13")}
    builds = [build for build, names in packages.items() if any(map(installed_version, names))]
    faults = []
    stale: dict[str, str] = {}  # extra of jax → its package
    if len(builds) > 1:  # JAX loads them in no fixed order
        remove = pip_command("uninstall", *packages["cuda12"])
        faults.append(f"both CUDA 12 and 13 have a plugin; with driver 580 or later: {remove}")
    for name in packages[builds[-1]] if builds else ():
        if installed_version(name) != jaxlib:
            stale.setdefault(builds[-1], name)
    wanted = re.search(r"libtpu ?==([\d.]+)", " ".join(importlib.metadata.requires("jax") or ()))
    if libtpu and wanted and _numbers(libtpu) < _numbers(wanted[1]):
        stale["tpu"] = "libtpu"
    for extra, name in stale.items():
        install = pip_command("install", f"jax[{extra}]=={jax}")
        found = installed_version(name) or "missing"
        faults.append(f"{name} is {found}, which is incompatible with jax {jax}: {install}")
    return faults


def _numbers(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version)]
