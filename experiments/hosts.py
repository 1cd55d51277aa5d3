"""Connects the hosts of an experiment, and chooses the devices of its workers."""

import math
from collections.abc import Mapping, Sequence
from typing import Any

import jax
import numpy as np
from jax.sharding import AxisType, Mesh

import jdml
from experiments.refusal import RefusalError


def require_one_host(reason: str, instead: str) -> None:
    """Raises a ``RefusalError`` in a job of several hosts.

    Args:
      reason: What the experiment does, such as ``"simulates time"``.
      instead: The most similar experiment that runs on several hosts.
    """
    num_hosts = jdml.initialize().num_processes
    if num_hosts > 1:
        raise RefusalError(
            f"This experiment {reason} and runs on one host, but the job has {num_hosts}; start it "
            f"in one process, or run experiments/{instead}/run.py, which trains on several."
        )


def choose_devices(num_workers: int) -> list[Any]:
    """Connects the hosts, and returns a device for each worker, equally many from each host.

    The number of workers is part of an experiment, so it does not follow the number of devices.
    CPUs simulate as many devices as are needed. Call this function before any other use of JAX.

    Raises:
      RefusalError: the job has too few devices, or its hosts do not divide the workers.
    """
    # Connecting may open the devices, so this cannot wait until the number of hosts is known.
    jax.config.update("jax_num_cpu_devices", num_workers)
    rank, num_hosts = jdml.initialize()
    num_devices = jax.device_count()
    is_simulated = jax.default_backend() == "cpu"
    if num_workers > num_devices:
        raise RefusalError(
            f"--workers {num_workers} needs as many devices, but the job has {num_devices}; pass "
            f"--workers {num_devices}, or set JAX_PLATFORMS=cpu to simulate them."
        )
    if num_workers % num_hosts:
        raise RefusalError(
            f"--workers {num_workers} must be a multiple of the job's {num_hosts} hosts; pass "
            f"--workers {num_hosts * math.ceil(num_workers / num_hosts)}."
        )
    if num_workers < num_devices and not is_simulated and rank == 0:
        print(
            f"Using {num_workers} of the {num_devices} devices; pass --workers {num_devices} to "
            "use all."
        )
    workers_per_host = num_workers // num_hosts
    devices = []
    for host in range(num_hosts):
        devices += jax.local_devices(host)[:workers_per_host]
    return devices


def mesh_of(sizes: Mapping[str, int], devices: Sequence[Any]) -> Mesh:
    """A mesh of the devices in their given order.

    ``jdml.make_mesh`` would arrange them by their links, for which TPUs must be neighbors.
    """
    grid = np.array(devices, dtype=object).reshape(list(sizes.values()))
    return Mesh(grid, tuple(sizes), axis_types=(AxisType.Auto,) * len(sizes))


def make_worker_mesh(num_workers: int) -> Mesh:
    """Calls :func:`choose_devices`, and returns a mesh with the workers on its axis ``data``."""
    return mesh_of({"data": num_workers}, choose_devices(num_workers))
