"""Wraps private APIs for JAX's distributed state, backends and compilation cache, and for exit."""

import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any


def connection() -> Any:
    """Returns JAX's global distributed state.

    It has ``process_id``, ``num_processes``, ``client`` and ``preemption_sync_manager``.
    """
    from jax._src import distributed

    return distributed.global_state


def detect_cluster(known: tuple[Any, Any, Any, Any], method: str | None, timeout: int) -> Any:
    """Auto-detects the Nones in ``(coordinator, num_processes, process_id, local_device_ids)``."""
    from jax._src.clusters import ClusterEnv

    return ClusterEnv.auto_detect_unset_distributed_params(*known, method, timeout)


def has_opened_devices() -> bool:
    """Whether JAX has initialized its backends."""
    from jax._src import xla_bridge

    return xla_bridge.backends_are_initialized()


def use_gloo_on_loopback() -> None:
    """Binds Gloo to 127.0.0.1, so traffic stays local whatever the host name resolves to."""
    from jax._src import xla_bridge
    from jax._src.lib import _jax

    def make_client() -> Any:
        collectives = _jax.make_gloo_tcp_collectives(
            distributed_client=connection().client, hostname="127.0.0.1"
        )
        return xla_bridge.make_cpu_client(collectives)

    xla_bridge.register_backend_factory("cpu", make_client, priority=0, fail_quietly=False)


def repair_cache_in(folder: Path) -> None:
    """Makes each read of the cache create its folder again, and remove an entry that is damaged.

    JAX would warn of both at every start. It writes in place, so a kill can leave half a file.
    """
    from jax._src import compilation_cache

    read = compilation_cache.get_executable_and_time

    def read_or_remove(key: str, *rest: Any) -> Any:
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        try:
            return read(key, *rest)
        except Exception:  # zlib, zstd and XLA each have their own errors
            if not (entry := folder / f"{key}-cache").exists():
                raise
            entry.unlink(missing_ok=True)
            return None, None

    compilation_cache.get_executable_and_time = read_or_remove  # type: ignore[assignment]


def call_before_threads_end(function: Callable[[], None]) -> None:
    """Registers an exit handler that, unlike with ``atexit``, can still use thread pools."""
    # The pools' module registers here too, and the last function to register is called first.
    import concurrent.futures.thread  # noqa: F401

    threading._register_atexit(function)  # type: ignore[attr-defined]
