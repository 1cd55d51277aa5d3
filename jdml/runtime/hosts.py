"""Connects the processes of a job, and checks that they run the same program.

With a single process these functions return without waiting, so that the same script runs on a
laptop and on a pod. :mod:`jdml.runtime.messages` sends values between the connected processes.
"""

import os
from collections.abc import Iterable, Sequence
from typing import Any

import jax
import numpy as np
from jax.experimental import multihost_utils

from jdml._checks import abridged
from jdml._internals.processes import connection, has_opened_devices, use_gloo_on_loopback
from jdml.runtime import compilation_cache, messages
from jdml.runtime import fingerprint as prints
from jdml.runtime.attendance import start_answering
from jdml.runtime.cluster import detect, divide_gpus
from jdml.runtime.exit_on_failure import leave_at_once_on_failure
from jdml.runtime.messages import differences
from jdml.runtime.numbering import Host as Host
from jdml.runtime.numbering import number_of_coordinator, publish_number, this_host
from jdml.runtime.plugins import has_cpus_alone
from jdml.runtime.rendezvous import meet
from jdml.runtime.scheduling import prefer_batch_scheduling
from jdml.runtime.stopping import notices_for_those_who_ask
from jdml.runtime.watchdog import limit_from_environment, name_silent_processes, watch


def initialize(
    coordinator: str | None = None,
    num_processes: int | None = None,
    process_id: int | None = None,
    *,
    local_device_ids: Sequence[int] | None = None,
    timeout: float = 300.0,
    heartbeat_timeout: float = 100.0,
    stall_timeout: float | None = None,
) -> Host:
    """Connects to the other processes of this job; does nothing for a single process.

    Missing arguments are taken from ``jdml launch``, from ``JAX_COORDINATOR_ADDRESS`` and
    ``JAX_LOCAL_DEVICE_IDS``, or from JAX's own detection (TPU VM, SLURM, Open MPI, Kubernetes;
    other MPIs with ``mpi4py``). Call it before any computation; further calls have no effect. On
    CPU, collectives between processes use Gloo unless the configuration names another library,
    the process gets a scheduling policy that suits Gloo (:mod:`jdml.runtime.scheduling`), and
    compiled programs omit their source lines, which may differ between the processes.
    After this call, a process that fails exits without waiting for the others. SIGTERM ends a
    process, except in ``fit`` and in a loop that calls ``Checkpointer.reached_preemption`` or
    ``multihost_utils.reached_preemption_sync_point``.

    Args:
      coordinator: ``"host:port"`` on which the process with id 0 listens, and the others connect.
      num_processes: number of processes.
      process_id: id of this process at the coordinator, from 0.
      local_device_ids: the GPUs of the machine that this process uses. By default one under SLURM
        and Open MPI, with a warning if that leaves GPUs idle; otherwise the processes that see the
        same GPUs get an equal share each. A single process uses all.
      timeout: seconds to wait for the other processes to connect.
      heartbeat_timeout: seconds without a heartbeat after which a process is considered dead; the
        others name it and exit.
      stall_timeout: seconds after which all processes exit if they wait for a process that makes no
        progress; the message names it (:mod:`jdml.runtime.watchdog`). 0 means no limit. By default
        the value of ``JDML_STALL_SECONDS``, or 1800.

    Returns:
      ``jax.process_index()`` and ``jax.process_count()``; choose a host's data by these. A TPU
      slice numbers its hosts by itself, so there this call opens the devices, and the number may
      differ from the argument ``process_id``.

    Raises:
      TimeoutError: a process did not connect, or process 0 cannot be reached; the message names it.
      RuntimeError: JAX has already computed something, or two processes have the same number.
      ValueError: only some of the first three arguments are known, or they contradict an earlier
        call; or the GPUs of a machine cannot be divided equally among its processes.
    """
    compilation_cache.keep_bucket_from_xla()  # a script may have set one after it imported jdml
    given = {"num_processes": num_processes, "process_id": process_id}
    if jax.distributed.is_initialized():
        state = connection()
        for name, value in given.items():
            if value is not None and value != getattr(state, name):
                raise ValueError(
                    f"initialize: this process is already process {state.process_id} of "
                    f"{state.num_processes}, got {name}={value}; initialize once per process"
                )
        publish_number()  # the script may have connected through JAX
        start_answering()
        _configure_cpu_job()
        return this_host()

    # Fill in missing arguments from `jdml launch` or the cluster, and validate them.
    launcher = os.environ.get("JDML_COORDINATOR")
    coordinator = coordinator or launcher
    if launcher is not None and coordinator == launcher:
        num_processes = _from_environment(num_processes, "JDML_NUM_PROCESSES")
        process_id = _from_environment(process_id, "JDML_PROCESS_ID")
    elif None in (coordinator, num_processes, process_id, local_device_ids):
        coordinator, num_processes, process_id, local_device_ids = detect(
            coordinator, num_processes, process_id, local_device_ids, int(timeout)
        )
    known = {"coordinator": coordinator, "num_processes": num_processes, "process_id": process_id}
    missing = [name for name, value in known.items() if value is None]
    if len(missing) == 3 or num_processes == 1:
        return Host(0, 1)
    if coordinator is None or num_processes is None or process_id is None:
        raise ValueError(
            f"initialize: expected coordinator, num_processes and process_id, got {known}, "
            f"and JAX detects no cluster; pass {' and '.join(missing)} too, or none of the three"
        )
    if not 0 <= process_id < num_processes:
        raise ValueError(
            f"initialize: expected 0 <= process_id < num_processes, got {process_id} of "
            f"{num_processes}"
        )
    if has_opened_devices():
        raise RuntimeError(
            "initialize: JAX has already initialized the devices of this process, so it cannot "
            "join the others; call initialize() before the first computation, jax.devices() or "
            "make_mesh"
        )

    # Configure JAX, wait for the other processes, and connect.
    if jax.config.values["jax_cpu_collectives_implementation"] is None:
        jax.config.update("jax_cpu_collectives_implementation", "gloo")
    is_on_cpus = has_cpus_alone(jax.config.values["jax_platforms"])
    if is_on_cpus:
        # With the compilation cache, a program of several CPU processes may wait forever in its
        # first collectives. This was observed with jax 0.12.1 whenever a run was restarted.
        jax.config.update("jax_enable_compilation_cache", False)
    stall_seconds = limit_from_environment() if stall_timeout is None else stall_timeout
    leave_at_once_on_failure(lambda: messages.coordinator().wait_at_barrier("jdml/leaving", 2000))
    meet(coordinator, num_processes, process_id, timeout)
    is_loopback = coordinator.rpartition(":")[0] in ("127.0.0.1", "localhost")
    with notices_for_those_who_ask():
        jax.distributed.initialize(
            coordinator,
            num_processes,
            process_id,
            local_device_ids=local_device_ids,
            cluster_detection_method="deactivate",
            initialization_timeout=max(1, int(timeout)),
            heartbeat_timeout_seconds=max(1, int(heartbeat_timeout)),
            coordinator_bind_address=coordinator if is_loopback else None,
        )
    if is_loopback and jax.config.values["jax_cpu_collectives_implementation"] == "gloo":
        use_gloo_on_loopback()
    _configure_cpu_job()

    # Assign the GPUs, check the compilation cache, and start the watchdogs.
    host = Host(process_id, num_processes)
    if (client := connection().client) is not None:
        divide_gpus(client, process_id, timeout, is_on_cpus)
        is_cached = jax.config.values["jax_enable_compilation_cache"]
        folder = jax.config.values["jax_compilation_cache_dir"] if is_cached else None
        if not compilation_cache.is_usable(client, process_id, folder, timeout):
            jax.config.update("jax_enable_compilation_cache", False)
        host = this_host()  # only now, because this may open the devices
        publish_number()
        start_answering()
        watch(client, *host, stall_seconds)
        if stall_seconds:
            coordinator_rank = number_of_coordinator(timeout)
            # Report a dead process before JAX's own heartbeat timeout ends the job.
            name_silent_processes(client, *host, 0.6 * heartbeat_timeout, coordinator_rank)
    if coordinator == launcher and os.environ.get("JAX_PLATFORMS") == "cpu":
        # Gloo waits at most 30 s for a connection in the first collective, so run one now, while
        # all processes are at the same point.
        multihost_utils.process_allgather(np.zeros(1))
    return host


def join_launched_job() -> None:
    """Connects a process of ``jdml launch``; call it before anything that opens the devices.

    On other clusters only :func:`initialize` connects, because their processes may be independent,
    as in a sweep under SLURM. A process that has already opened its devices stays alone.
    """
    is_too_late = has_opened_devices() or jax.distributed.is_initialized()
    if "JDML_COORDINATOR" in os.environ and not is_too_late:
        initialize()


def barrier(name: str, timeout: float | None = 60.0) -> None:
    """Waits on the host until every process has reached the barrier of this name.

    Dispatched device computations may still be running. Devices exchange no data.

    Args:
      name: the same on all processes.
      timeout: seconds to wait. Pass None to wait for long work of another process, such as writing
        files. A process that dies meanwhile still ends the job, by its missing heartbeats.

    Raises:
      TimeoutError: after ``timeout`` seconds; names the processes that did not reach the barrier.
    """
    join_launched_job()  # Otherwise a script's first barrier would wait for no one.
    messages.barrier(name, timeout)


def _configure_cpu_job() -> None:
    settings = jax.config.values
    if connection().num_processes == 1 or not has_cpus_alone(settings["jax_platforms"]):
        return
    if settings["jax_cpu_collectives_implementation"] == "gloo":
        prefer_batch_scheduling()
    # JAX 0.12.1 matches CPU collectives by a fingerprint of their program that includes its source
    # locations. They hang if the processes call a step from different lines or paths.
    if "JAX_TRACEBACK_IN_LOCATIONS_LIMIT" not in os.environ:
        jax.config.update("jax_traceback_in_locations_limit", 0)


def _from_environment(value: int | None, name: str) -> int | None:
    return int(os.environ[name]) if value is None and name in os.environ else value


def check_fingerprint(
    config: Any = None,
    code: Iterable[str | os.PathLike[str]] = (),
    timeout: float = 60.0,
) -> None:
    """Raises an error on every process if the processes run different programs.

    Call it before the first collective. It compares versions, XLA flags, JAX settings that change
    programs, the sources of this package and of the script, and ``config``. The hosts exchange a
    few kilobytes through the coordinator; nothing runs on devices.

    Args:
      config: a dataclass, mapping or pytree; the message names its leaves that differ.
      code: additional Python files or folders to compare.
      timeout: seconds to wait for the other processes.

    Raises:
      RuntimeError: processes differ; one line per difference, with each value and its processes.
      TimeoutError: a process did not reach the check.
    """
    join_launched_job()
    compare_tables(
        "fingerprint", prints.fingerprint(config, code), timeout, "do not run the same program"
    )


def compare_tables(name: str, table: dict[str, str], timeout: float, complaint: str) -> None:
    """Raises a ``RuntimeError`` on every process, with the entries in which the tables differ."""
    me, num = this_host()
    barrier(name, timeout)
    if lines := differences(table, name):
        raise RuntimeError(
            f"{name}: the {num} processes {complaint}; this is process {me}\n  "
            + abridged(lines, 20, "\n  ")
        )
