"""Enables JAX's persistent compilation cache, so that a restarted script starts faster.

The Trainer's constructor selects the same cache folder and settings as the ``jdml`` command line.
"""

import functools
import os
from pathlib import Path

import jax
from jax.experimental.compilation_cache.compilation_cache import reset_cache

from jdml._internals.processes import connection, repair_cache_in
from jdml.runtime import compilation_cache
from jdml.train.running.programs import COMPILE_SECONDS

_CACHE_DIR = "jax_compilation_cache_dir"
_MIN_COMPILE_SECONDS = "jax_persistent_cache_min_compile_time_secs"
_WITHOUT_ADDRESSES = "jax_remove_custom_partitioning_ptr_from_cache_key"


@functools.cache
def use_default_cache() -> None:
    """Enables jdml's default cache, unless the user has configured or disabled the cache.

    Every process must call it; only the first call has an effect.
    """
    settings, is_single_process = jax.config.values, jax.process_count() == 1
    if jax.default_backend() == "cpu" and not is_single_process:
        # Cached programs can hang with several CPU processes. jdml's ``initialize`` disables the
        # cache too, but the script may have called ``jax.distributed.initialize`` instead.
        jax.config.update("jax_enable_compilation_cache", False)
        reset_cache()
        return
    is_unconfigured = settings["jax_enable_compilation_cache"] and settings[_CACHE_DIR] is None
    folder = compilation_cache.prepared_default() if is_unconfigured else None
    if not is_single_process:
        # All processes must share the folder. Otherwise one could load a program, while the others
        # wait for it to autotune that program with them.
        client, process_id = connection().client, connection().process_id
        if client is None or not compilation_cache.is_usable(
            client, process_id, folder, COMPILE_SECONDS, key="jdml/trainer-cache"
        ):
            return
    if folder is not None:
        _configure(folder)
    active_folder = jax.config.values[_CACHE_DIR]  # The command line may have set it.
    if active_folder is not None and active_folder == compilation_cache.default_folder():
        repair_cache_in(Path(active_folder))  # Later reads remove entries that are damaged.


def _configure(folder: str) -> None:
    jax.config.update(_CACHE_DIR, folder)
    # As in ``cli/environment.py``: also cache the programs that compile in under a second.
    if (
        jax.config.values[_MIN_COMPILE_SECONDS] == 1
        and _MIN_COMPILE_SECONDS.upper() not in os.environ
    ):
        jax.config.update(_MIN_COMPILE_SECONDS, 0.0)
    # A program with cuDNN's attention holds an address, which would change its key at every start.
    if jax.default_backend() == "gpu" and _WITHOUT_ADDRESSES.upper() not in os.environ:
        jax.config.update(_WITHOUT_ADDRESSES, True)
    reset_cache()  # JAX reads the folder only once
