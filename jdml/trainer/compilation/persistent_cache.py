"""Shortens the wait for the compiler with JAX's persistent cache."""

import functools
import os
from pathlib import Path

import jax
from jax.experimental.compilation_cache.compilation_cache import reset_cache

from jdml._internals.processes import connection, repair_cache_in
from jdml.runtime import compilation_cache
from jdml.train.running.programs import COMPILE_SECONDS

_CACHE_DIR, _MIN_COMPILE_SECONDS = (
    "jax_compilation_cache_dir",
    "jax_persistent_cache_min_compile_time_secs",
)
_WITHOUT_ADDRESSES = "jax_remove_custom_partitioning_ptr_from_cache_key"


@functools.cache
def use_default_cache() -> None:
    """Gives JAX the commands' cache, unless the user has set one or switched it off.

    Every process must call it; only the first call has an effect.
    """
    settings, is_alone = jax.config.values, jax.process_count() == 1
    if jax.default_backend() == "cpu" and not is_alone:
        # ``initialize`` says why. A script may have called ``jax.distributed.initialize`` instead.
        jax.config.update("jax_enable_compilation_cache", False)
        reset_cache()
        return
    is_open = settings["jax_enable_compilation_cache"] and settings[_CACHE_DIR] is None
    folder = compilation_cache.prepared_default() if is_open else None
    if not is_alone:
        client, number = connection().client, connection().process_id
        if client is None or not compilation_cache.is_usable(
            client, number, folder, COMPILE_SECONDS, key="jdml/trainer-cache"
        ):
            return
    if folder is not None:
        _configure(folder)
    used = jax.config.values[_CACHE_DIR]  # a command has set it already
    if used is not None and used == compilation_cache.default_folder():
        repair_cache_in(Path(used))


def _configure(folder: str) -> None:
    jax.config.update(_CACHE_DIR, folder)
    # The commands' settings, in place of JAX's defaults; see ``cli/environment.py``.
    if (
        jax.config.values[_MIN_COMPILE_SECONDS] == 1
        and _MIN_COMPILE_SECONDS.upper() not in os.environ
    ):
        jax.config.update(_MIN_COMPILE_SECONDS, 0.0)
    if jax.default_backend() == "gpu" and _WITHOUT_ADDRESSES.upper() not in os.environ:
        jax.config.update(_WITHOUT_ADDRESSES, True)
    reset_cache()  # JAX reads the folder only once
