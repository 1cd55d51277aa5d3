"""Compiles a sequential loop over samples to a single CPU kernel."""

import functools
from collections.abc import Callable
from typing import Any

import jax
from jax.experimental.xla_metadata import set_xla_metadata


@functools.lru_cache(maxsize=256)  # ``jit`` caches programs by function identity.
def one_kernel(f: Callable[..., Any], *static: Any) -> Callable[..., Any]:
    """Wraps ``partial(f, *static)`` so that XLA compiles all of it into one CPU function.

    By default XLA's CPU runtime dispatches each operation in the body of a loop separately. In a
    coordinate method this takes some microseconds per sample, while the arithmetic takes fifty
    nanoseconds. A call with the attributes used here is not inlined, and LLVM compiles it as a
    whole. On other back ends, and if a version of XLA ignores the attributes, ``f`` runs as usual
    with the same result.

    ``f`` must follow these rules:

    - It uses no scatter, sort or library call. Elements are written with :func:`put`, and matrix
      products are written as a multiplication and a sum. ``vmap`` does not work, because it
      converts such writes to scatters.
    - It reads from an array before it writes to it, and the write depends on what was read (a
      ``lax.cond`` around the write ensures this). Otherwise XLA copies the array at each step.
    - It uses every argument and returns none unchanged; otherwise XLA's compiler aborts.
    """
    f = functools.partial(f, *static)
    inner = jax.jit(f)

    def on_cpu(*args):
        with set_xla_metadata(xla_cpu_small_call="true", inlineable="false"):
            return inner(*args)

    return functools.partial(jax.lax.platform_dependent, cpu=on_cpu, default=f)


def element(v: jax.Array, i: jax.Array) -> jax.Array:
    """``v[i]`` without a gather; i is unsigned."""
    return jax.lax.dynamic_slice(v, (i,), (1,))[0]


def put(v: jax.Array, i: jax.Array, value: jax.Array) -> jax.Array:
    """``v.at[i].set(value)`` without a scatter."""
    return jax.lax.dynamic_update_slice(v, value[None], (i,))
