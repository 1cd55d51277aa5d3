"""JAX's connection between processes, its backends, and its compilation cache."""

from collections.abc import Callable
from typing import Any


def connection() -> Any:
    """Has ``process_id``, ``num_processes``, ``client`` and ``preemption_sync_manager``."""
    from jax._src import distributed

    return distributed.global_state


def detect_cluster(known: tuple[Any, Any, Any, Any], method: str | None, timeout: int) -> Any:
    """Completes the coordinator, the number of processes, this one's number, and its devices."""
    from jax._src.clusters import ClusterEnv

    return ClusterEnv.auto_detect_unset_distributed_params(*known, method, timeout)


def has_opened_devices() -> bool:
    """Whether JAX has initialized its backends."""
    from jax._src import xla_bridge

    return xla_bridge.backends_are_initialized()


def use_gloo_on_loopback() -> None:
    """Keeps data between processes of one machine on it, whatever its host name resolves to."""
    from jax._src import xla_bridge
    from jax._src.lib import _jax

    def make_client() -> Any:
        collectives = _jax.make_gloo_tcp_collectives(
            distributed_client=connection().client, hostname="127.0.0.1"
        )
        return xla_bridge.make_cpu_client(collectives)

    xla_bridge.register_backend_factory("cpu", make_client, priority=0, fail_quietly=False)


def reject_cached_programs(is_rejected: Callable[[str], bool]) -> None:
    """Makes cached programs for several CPU devices count as misses, by their HLO text."""
    from jax._src import compilation_cache

    read = compilation_cache.get_executable_and_time

    def read_if_safe(key: str, options: Any, backend: Any, devices: Any, *rest: Any) -> Any:
        executable, seconds = read(key, options, backend, devices, *rest)
        is_checked = backend.platform == "cpu" and len(devices) > 1
        if is_checked and executable and is_rejected(executable.hlo_modules()[0].to_string()):
            return None, None
        return executable, seconds

    compilation_cache.get_executable_and_time = read_if_safe  # type: ignore[assignment]
