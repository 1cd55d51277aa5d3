"""The switch for jdml's *optimizations*: its XLA options, kernels and overlap of collectives.

They only make a step faster, and any of them may fail on hardware that jdml has never seen.
``JDML_OPTIMIZE=0`` turns them off for a process, and :func:`without_optimizations` for one program.
Sharding, memory planning and the workarounds for XLA's wrong results are no optimizations.
"""

import contextlib
import functools
from collections.abc import Callable
from typing import Any

import jax

from jdml.runtime.switches import is_switched_on

SWITCH = "JDML_OPTIMIZE"


# True or False overrides the switch. JAX keys its caches by this value, so no trace with a kernel
# is reused without optimizations.
_override = jax.make_user_context(None)


def is_optimizing() -> bool:
    """Checks whether the program that is being built or traced may have optimizations."""
    return is_switched_on(SWITCH) if _override.value is None else _override.value


def is_falling_back() -> bool:
    """Checks for the context :func:`without_optimizations`."""
    return _override.value is False


def without_optimizations(applies: bool = True) -> contextlib.AbstractContextManager[Any]:
    """Returns the context in which a program gets none, if it ``applies``."""
    return _override(False) if applies else contextlib.nullcontext()


def requested_kernel(applies: bool) -> contextlib.AbstractContextManager[Any]:
    """Returns the context for a kernel that the user has named, which nothing turns off."""
    return _override(True) if applies and not is_optimizing() else contextlib.nullcontext()


def traced_without_optimizations[T](function: Callable[..., T]) -> Callable[..., T]:
    """Returns a function that runs in that context, whenever it is called."""

    @functools.wraps(function)
    def unoptimized(*args: Any, **kwargs: Any) -> T:
        with without_optimizations():
            return function(*args, **kwargs)

    return unoptimized
