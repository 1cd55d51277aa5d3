"""Manages the folder of JAX's persistent compilation cache, for the commands and the Trainer."""

import contextlib
import os
import secrets
import sys
from pathlib import Path
from typing import Any

MAX_BYTES = 2 * 10**9
_MIN_FILE_BYTES = 10**5  # a file counts as at least this, which also limits the number of files
_FOLDER, _XLA_CACHES = "jax_compilation_cache_dir", "jax_persistent_cache_enable_xla_caches"


def default_folder() -> str | None:
    """``jdml/compiled`` in the user's folder for caches; None for a user without a home."""
    caches = os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")
    return os.path.join(caches, "jdml", "compiled") if os.path.isabs(caches) else None


def prepared_default() -> str | None:
    """The default folder after :func:`prepare`; None if it cannot be used."""
    folder = default_folder()
    return folder if folder is not None and prepare(Path(folder)) else None


def prepare(folder: Path) -> bool:
    """Creates the folder, and reduces it to ``MAX_BYTES``; returns whether it can be written to.

    The files that were read longest ago are removed first. JAX's own size limit would lock the
    folder for every read of every host, and list it for every write.
    """
    try:
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)  # its files are executed
    except OSError:
        return False
    files = {}
    for parent, _, names in os.walk(folder):
        for path in (Path(parent, name) for name in names):
            with contextlib.suppress(OSError):  # another job may have removed it
                files[path] = path.stat()
    total = 0
    for path in sorted(files, key=lambda path: -files[path].st_atime):
        total += max(files[path].st_size, _MIN_FILE_BYTES)
        # A full disk or a killed job leaves an empty file, which JAX would never replace.
        if total > MAX_BYTES or not files[path].st_size:
            with contextlib.suppress(OSError):
                path.unlink()
    return os.access(folder, os.W_OK)


def keep_bucket_from_xla() -> None:
    """Disables XLA's autotuning cache if the compilation cache is in a bucket.

    JAX would give the autotuner a folder in the bucket, but the autotuner supports only local
    disks, so compiling for GPUs would fail. A user's explicit setting is preserved. This function
    does not import JAX, and works both before and after that import.
    """
    config = getattr(sys.modules.get("jax"), "config", None)
    folder = config.values[_FOLDER] if config else os.environ.get(_FOLDER.upper())
    if "://" not in str(folder) or _XLA_CACHES.upper() in os.environ:
        return
    if config is None:
        os.environ[_XLA_CACHES.upper()] = "none"
    elif config.values[_XLA_CACHES] == "xla_gpu_per_fusion_autotune_cache_dir":  # JAX's default
        config.update(_XLA_CACHES, "none")


def is_usable(
    client: Any, process_id: int, folder: str | None, timeout: float, key: str = "jdml/cache"
) -> bool:
    """Whether this process may use its cache: the default folder only if all processes share it.

    Only process 0 writes to the cache. On GPUs the processes tune a program's kernels together, so
    the others would wait for process 0 if it alone had a cache hit. Every process must call this.

    Args:
      client: The client for the coordinator's key-value store.
      process_id: Number of this process.
      folder: The folder of its cache; None without one.
      timeout: Seconds to wait for the other processes.
      key: Names this call in the key-value store.
    """
    default = Path(folder) if folder and folder == default_folder() else None
    milliseconds = int(timeout * 1000)
    # Process 0 writes a file, and each process that does not see it sets a key.
    if process_id == 0:
        name = f".seen-{secrets.token_hex(8)}"
        if default:
            with contextlib.suppress(OSError):
                (default / name).write_text(name)
        client.key_value_set(f"{key}/file", name)
    name = client.blocking_key_value_get(f"{key}/file", milliseconds)
    if not (default and (default / name).exists()):
        client.key_value_set(f"{key}/apart/{process_id}", str(process_id))
    client.wait_at_barrier(key, milliseconds)
    if default is None:
        return True
    is_shared = not client.key_value_dir_get(f"{key}/apart/")
    if process_id == 0:
        with contextlib.suppress(OSError):
            (default / name).unlink()
        if not is_shared:
            print(
                f"Compiled programs are not cached, because the hosts do not share {default}; set "
                "JAX_COMPILATION_CACHE_DIR to a shared folder or a bucket.",
                file=sys.stderr,
            )
    return is_shared
