"""Imports Ray on demand, and starts local Ray sessions."""

import contextlib
import os
import signal
import socket
import threading
import warnings
from collections.abc import Iterator, Mapping
from types import ModuleType
from typing import Any

from jdml.communicate.pace.ray_backend.shared_memory import sweep
from jdml.runtime.extras import install_command

LOOPBACK = "127.0.0.1"

ENVIRONMENT = {
    # Otherwise Ray silently replaces the loopback address by one that other machines can reach.
    "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",
    # With these settings a lost node is detected after about two seconds, not half a minute.
    "RAY_health_check_initial_delay_ms": "1000",
    "RAY_health_check_period_ms": "500",
    "RAY_health_check_timeout_ms": "1000",
    "RAY_health_check_failure_threshold": "3",
    "RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO": "0",
    "RAY_USAGE_STATS_ENABLED": "0",
}
"""Environment variables for Ray; variables that are already set are not changed."""


def import_ray() -> ModuleType:
    """Imports and returns the package ``ray``.

    Raises:
      ImportError: Ray is not installed; the message says how to install it.
    """
    # Ray reads the first variable, RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER, during the import.
    os.environ.setdefault(*next(iter(ENVIRONMENT.items())))
    try:
        import ray
    except ModuleNotFoundError as error:
        if error.name != "ray":
            raise
        raise ImportError(
            f"workers and servers as Ray actors need Ray: {install_command('ray')}. Without it, "
            "run_threads runs workers in this process, and simulate in virtual time."
        ) from error
    return ray


def ray_in_session() -> ModuleType:
    """Returns the package ``ray`` if there is a Ray session.

    Raises:
      ImportError: it is not installed.
      ValueError: there is no Ray session.
    """
    ray = import_ray()
    if not ray.is_initialized():
        raise ValueError(
            "there is no Ray session. Open one on this machine, `with local_session(num_cpus=4):`, "
            "or join a cluster with ray.init(address=...)."
        )
    return ray


def is_ready(ref: Any) -> bool:
    """Whether the result of a remote call has arrived; ``False`` for ``None``."""
    return ref is not None and bool(import_ray().wait([ref], timeout=0)[0])


@contextlib.contextmanager
def local_session(
    num_cpus: int,
    *,
    object_store_bytes: int = 500_000_000,
    port: int | None = None,
    temp_dir: str | None = None,
) -> Iterator[ModuleType]:
    """Starts a Ray session on this machine that other machines cannot reach.

    All sockets listen on the loopback interface. At the end of the context the processes of this
    session are stopped, but not those of other sessions.

    Args:
      num_cpus: Number of CPUs that actors can reserve; an actor that needs more never starts.
      object_store_bytes: Size of Ray's shared memory; it must hold several parameter copies for
        each worker.
      port: Port of Ray's control service, which other processes use to connect; ``None`` selects a
        free one.
      temp_dir: Folder for Ray's logs and sockets; ``None`` for one below ``/tmp``. The path must be
        short, because it contains sockets.

    Yields:
      The package ``ray``.

    Raises:
      ImportError: Ray is not installed.
      ValueError: a session is already open, the port is in use, or Ray was imported earlier with
        settings with which it would listen on the network.
    """
    ray = import_ray()
    if ray.is_initialized():
        raise ValueError("a Ray session is open already; leave it with ray.shutdown() first.")
    if ray._private.ray_constants.ENABLE_RAY_CLUSTER:  # Ray reads the variable once, when imported
        raise ValueError(
            "local_session: Ray would listen on the network, because it was imported without "
            "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER=0. Start Python with this variable set to 0, on "
            "Linux too. Nothing was started."
        )
    environment = dict(ENVIRONMENT)
    if port is not None:
        _check_free(port)
        environment["RAY_GCS_SERVER_PORT"] = str(port)
    # Ray replaces the handler of SIGTERM; the old one is restored at the end.
    in_main = threading.current_thread() is threading.main_thread()
    old_handler = signal.getsignal(signal.SIGTERM) if in_main else None
    try:
        with _set_in_environment(environment), forks_expected():
            ray.init(
                address="local",
                num_cpus=num_cpus,
                object_store_memory=object_store_bytes,
                include_dashboard=False,
                log_to_driver=False,
                _node_ip_address=LOOPBACK,
                _temp_dir=temp_dir,
            )
        yield ray
    finally:
        ray.shutdown()
        sweep()  # removes the shared memory of ended processes
        if old_handler is not None:
            signal.signal(signal.SIGTERM, old_handler)


@contextlib.contextmanager
def forks_expected() -> Iterator[None]:
    """Suppresses JAX's warning about forks; those of Ray are safe, because they call exec."""
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", r"os\.fork\(\) was called", RuntimeWarning)
        warnings.filterwarnings("ignore", "This process .* is multi-threaded", DeprecationWarning)
        yield


def _check_free(port: int) -> None:
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((LOOPBACK, port))
        except OSError as error:
            raise ValueError(
                f"local_session(port={port}): {LOOPBACK}:{port} is not available "
                f"({error.strerror}). Stop the program that uses the port, choose another one, or "
                "let Ray choose it with port=None."
            ) from error


@contextlib.contextmanager
def _set_in_environment(values: Mapping[str, str]) -> Iterator[None]:
    added = {name: value for name, value in values.items() if name not in os.environ}
    os.environ.update(added)
    try:
        yield
    finally:
        for name in added:
            os.environ.pop(name, None)
