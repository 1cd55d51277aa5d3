"""Finds the processes of a job from environment variables and the cluster, and the GPUs of each.

By default JAX opens every visible GPU in every process, and reserves most of its memory.
"""

import ctypes
import hashlib
import importlib.util
import os
import socket
import warnings
from collections.abc import Sequence
from typing import Any

import jax

from jdml._internals.processes import detect_cluster
from jdml.runtime.warning_categories import ResultWarning

Found = tuple[str | None, int | None, int | None, Sequence[int] | None]
"""``(coordinator address, num_processes, process_id, local_device_ids)``; None where unknown."""

_MPI = (("OMPI_COMM_WORLD_SIZE", "OMPI_COMM_WORLD_RANK"), ("PMI_SIZE", "PMI_RANK"))
_GPU_SETTINGS = ("jax_cuda_visible_devices", "jax_rocm_visible_devices")
_VISIBLE = ("CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES")


def detect(
    coordinator: str | None,
    num_processes: int | None,
    process_id: int | None,
    local_device_ids: Sequence[int] | None,
    timeout: int,
) -> Found:
    """Fills in arguments that are ``None``; for a single process all of them remain ``None``.

    JAX's own detection runs first. It finds the processes of MPI implementations other than Open
    MPI 4 only with ``mpi4py``, and it fails in a Kubernetes pod that does not belong to an indexed
    job.

    Raises:
      ValueError: MPI has started several processes, and the address of the first one is unknown.
    """
    given_coordinator = coordinator
    coordinator = coordinator or os.environ.get("JAX_COORDINATOR_ADDRESS")
    if local_device_ids is None and (ids := os.environ.get("JAX_LOCAL_DEVICE_IDS")):
        local_device_ids = [int(number) for number in ids.split(",")]
    known = (coordinator, num_processes, process_id, local_device_ids)
    # Kaggle's single TPU host has this value; JAX would wait for a host that is named so.
    is_local = os.environ.get("TPU_PROCESS_ADDRESSES") == "local"
    try:
        settings = known if is_local else detect_cluster(known, None, timeout)
    except Exception as error:
        in_a_pod = "KUBERNETES_SERVICE_HOST" in os.environ
        if not in_a_pod or "JOB_COMPLETION_INDEX" in os.environ:
            raise
        warnings.warn(
            f"This pod does not belong to an indexed job, so its process runs alone ({error}). To "
            "run several processes, set completionMode: Indexed, or pass the arguments of "
            "initialize().",
            ResultWarning,
            stacklevel=3,
        )
        settings = known
    # Try MPI if both num_processes and process_id are still unknown.
    if settings[1] is None and settings[2] is None:
        settings = _by_mpi(settings, timeout)
    alone = settings[1] is None and settings[2] is None and given_coordinator is None
    return (None, None, None, None) if alone else settings


def _by_mpi(known: Found, timeout: int) -> Found:
    """Completes the settings from MPI's environment, if MPI has started several processes."""
    for size, rank in _MPI:
        if int(os.environ.get(size, "1")) < 2 or rank not in os.environ:
            continue
        if known[0] is not None:  # The coordinator's address is known.
            return known[0], int(os.environ[size]), int(os.environ[rank]), known[3]
        if importlib.util.find_spec("mpi4py") is None:
            raise ValueError(
                f"initialize: MPI has started {os.environ[size]} processes, but the address of the "
                "first one is unknown: pip install mpi4py, or set "
                "JAX_COORDINATOR_ADDRESS=host:port."
            )
        return detect_cluster(known, "mpi4py", timeout)
    return known


def divide_gpus(client: Any, process_id: int, timeout: float, cpus_alone: bool) -> None:
    """Splits GPUs equally, in rank order, among the processes that see the same ones.

    Every process calls it before JAX initializes the devices. A process whose GPUs were chosen, by
    ``local_device_ids`` or by JAX's detection of the cluster, keeps them. Without NVIDIA's driver
    the GPUs cannot be counted, and each process of a host takes one.

    Args:
      client: the client for the coordinator's key-value store.
      process_id: number of this process.
      timeout: seconds to wait for the other processes.
      cpus_alone: whether JAX will use no GPUs, so that the driver need not be asked.

    Raises:
      ValueError: the number of GPUs is not a multiple of the number of processes that see them.
    """
    if any(jax.config.values[name] != "all" for name in _GPU_SETTINGS):
        client.wait_at_barrier("jdml/gpus", int(timeout * 1000))
        return
    # Containers may share a host name and not their GPUs, or the reverse.
    gpus = [] if cpus_alone else nvidia_gpus()
    gpu_identity = (
        repr(gpus) if gpus else repr([socket.gethostname(), *map(os.environ.get, _VISIBLE)])
    )
    group = f"jdml/gpus/{hashlib.sha256(gpu_identity.encode()).hexdigest()}/"
    client.key_value_set(f"{group}{process_id}", str(process_id))
    client.wait_at_barrier("jdml/gpus", int(timeout * 1000))
    peers = sorted(int(number) for _, number in client.key_value_dir_get(group))
    if len(peers) == 1:
        return
    gpus_per_process, remainder = divmod(len(gpus) or len(peers), len(peers))
    if remainder:
        raise ValueError(
            f"initialize: {len(peers)} processes on {socket.gethostname()} see the same "
            f"{len(gpus)} GPUs, which cannot be divided equally; start a number of processes that "
            f"divides {len(gpus)}, name each one's GPUs in JAX_LOCAL_DEVICE_IDS, or set "
            "JAX_PLATFORMS=cpu"
        )
    first = peers.index(process_id) * gpus_per_process
    for name in _GPU_SETTINGS:
        jax.config.update(name, ",".join(map(str, range(first, first + gpus_per_process))))


def nvidia_gpus() -> list[bytes]:
    """The UUIDs of the visible GPUs, from the driver and without opening them; empty without it."""
    try:
        driver = ctypes.CDLL("libcuda.so.1")
    except OSError:
        return []
    count, device = ctypes.c_int(), ctypes.c_int()
    uuid = ctypes.create_string_buffer(16)
    if driver.cuInit(0) or driver.cuDeviceGetCount(ctypes.byref(count)):  # 0 means success
        return []
    uuids = []
    for number in range(count.value):
        driver.cuDeviceGet(ctypes.byref(device), number)
        driver.cuDeviceGetUuid_v2(uuid, device)  # v2 distinguishes the MIG instances of a GPU
        uuids.append(uuid.raw)
    return uuids


def usable_cores() -> int:
    """The number of cores on which this process may run."""
    return len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
