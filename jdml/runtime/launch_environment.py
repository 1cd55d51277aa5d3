"""Reads what a launcher's environment variables say about a job, without asking any server."""

import os
import re
from pathlib import Path

_PREFIXES = (
    "SLURM_", "OMPI_", "PMI_", "TPU_", "MEGASCALE_", "KUBERNETES_", "JOB_", "JAX_COORDINATOR_"
)  # fmt: skip
_SHELLS = ("sh", "bash", "zsh", "fish", "csh", "tcsh", "ksh")


def get_cluster_variables() -> frozenset[tuple[str, str]]:
    """Returns the variables by which the other processes of a job are detected."""
    return frozenset(item for item in os.environ.items() if item[0].startswith(_PREFIXES))


def is_only_process() -> bool:
    """Checks for a place with one process, where JAX's detection would wait or count others."""
    # The order is that of JAX's detection: mpirun in a SLURM shell starts a job of its own.
    if "OMPI_COMM_WORLD_SIZE" in os.environ:
        return False
    if "SLURM_STEP_NODELIST" in os.environ:
        # JAX reads SLURM_NTASKS, which in the shell of salloc counts tasks that were not started.
        return os.environ.get("SLURM_STEP_NUM_TASKS") == "1" or _is_in_srun_shell()
    return _is_single_tpu_host()


def _is_in_srun_shell() -> bool:
    """Checks for ``srun --pty bash``, in which only task 0 gets the commands that a user types."""
    if "SLURM_PTY_PORT" not in os.environ:
        return False
    try:
        command = Path("/proc", os.environ["SLURM_TASK_PID"], "cmdline").read_bytes()
    except KeyError, OSError:
        return False
    program, *arguments = os.fsdecode(command).rstrip("\0").split("\0")
    # A shell with a script or with -c runs the same commands in every task.
    return Path(program).name in _SHELLS and all(word.startswith("-") for word in arguments)


def _is_single_tpu_host() -> bool:
    hosts = os.environ.get("TPU_PROCESS_ADDRESSES") or os.environ.get("TPU_WORKER_HOSTNAMES")
    if hosts == "local":  # Kaggle; JAX would wait for a host with this name.
        return True
    # Colab names one host and forbids the metadata server, which JAX asks anyway (jax#40854).
    if not hosts or "," in hosts or "TPU_SKIP_MDS_QUERY" not in os.environ:
        return False
    # A file of addresses, a Kubernetes job or further slices may add hosts.
    if "TPU_PROCESS_ADDRESSES_PATH" in os.environ or "JOB_COMPLETION_INDEX" in os.environ:
        return False
    return os.environ.get("MEGASCALE_NUM_SLICES", "1") == "1"


def count_tasks_per_node() -> int | None:
    """Returns the number of processes on the first node of a SLURM or Open MPI job, if known."""
    for name in ("OMPI_COMM_WORLD_LOCAL_SIZE", "SLURM_STEP_TASKS_PER_NODE", "SLURM_TASKS_PER_NODE"):
        if first := re.match(r"\d+", os.environ.get(name, "")):  # SLURM writes 2(x3),1.
            return int(first[0])
    return None
