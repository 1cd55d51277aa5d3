"""Runs the implementations for GPUs on the CPU."""

from unittest import mock

import jax


def as_for_gpus(function):
    """Compiles ``function`` with the GPU's side of every ``on_gpus``.

    The function must not call one that is jitted, whose trace JAX would reuse.
    """
    real = jax.lax.platform_dependent

    def select(*args, **sides):
        # ``one_kernel`` has no side for GPUs, and keeps this function for later programs.
        return sides["cuda"](*args) if "cuda" in sides else real(*args, **sides)

    def traced(*args):
        with mock.patch.object(jax.lax, "platform_dependent", select):
            return function(*args)

    return jax.jit(traced)
