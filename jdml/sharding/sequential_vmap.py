"""Functions that process one element at a time, also under ``vmap``."""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from jax.custom_batching import custom_vmap


def sequential_under_vmap(function: Callable[..., Any]) -> Callable[..., Any]:
    """Makes ``function`` run for one element after the other under ``vmap``.

    A training step maps over the workers, but each device has only one of them, so that nothing is
    lost. An ordinary ``vmap`` would run a loop as often as the longest one requires, and compute
    both branches of a ``cond``. Besides, JAX cannot map ``ragged_dot`` over each of its operands,
    or, in manual regions, a loop that communicates.

    Args:
      function: takes and returns pytrees of arrays, and is not differentiated (``custom_vjp``).
    """
    function = custom_vmap(function)

    @function.def_vmap
    def rule(size: int, is_mapped: list[Any], *args: Any) -> tuple[Any, Any]:
        def at(number: Any) -> Any:
            pick = lambda yes, x: x[number] if yes else x  # noqa: E731
            return function(*jax.tree.map(pick, tuple(is_mapped), args))

        if size == 1:
            out = jax.tree.map(lambda x: x[None], at(0))
        else:
            out = jax.lax.map(at, jnp.arange(size))
        return out, jax.tree.map(lambda _: True, out)

    return function
