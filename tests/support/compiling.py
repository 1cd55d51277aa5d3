"""Compiles programs as users do, or faster, without most of LLVM's optimizations."""

import contextlib
import os
from collections.abc import Iterator

import jax
import pytest


@contextlib.contextmanager
def compiling_lightly(lightly: bool) -> Iterator[None]:
    """Leaves out most of LLVM's optimizations if ``lightly``; XLA's passes always run."""
    before = jax.config.values["jax_disable_most_optimizations"]
    jax.config.update("jax_disable_most_optimizations", lightly)
    try:
        with pytest.MonkeyPatch.context() as patch:  # for the processes that a test starts
            patch.setenv("JAX_DISABLE_MOST_OPTIMIZATIONS", str(int(lightly)))
            yield
    finally:
        jax.config.update("jax_disable_most_optimizations", before)


def assert_no_full_rematerialization(output: str) -> None:
    """XLA logs this warning when it compiles, so a program from the cache always passes."""
    warned = [line for line in output.splitlines() if "[SPMD] Involuntary full" in line]
    assert not warned, "\n".join(["Reproduce with an empty JAX_COMPILATION_CACHE_DIR:", *warned])


def child_environment() -> dict[str, str]:
    """The variables with which another process compiles lightly, and shares the tests' cache."""
    return os.environ | {
        "JAX_PLATFORMS": "cpu",
        "JAX_DISABLE_MOST_OPTIMIZATIONS": "1",
        "JAX_COMPILATION_CACHE_DIR": jax.config.jax_compilation_cache_dir,
        "JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS": "0",
    }
