"""Conditionals whose branches communicate differently.

JAX's types record whether a value may differ between workers (it is *varying*) or is the same on
all, as a mean is. ``lax.cond`` requires equal types from all branches. The functions here mark a
leaf of the result as varying if it is varying in any branch.
"""

import functools
from collections.abc import Callable, Sequence

import jax
import jax.numpy as jnp
from jax.extend.core import Jaxpr, jaxpr_as_fun

from jdml._typing import PyTree
from jdml.communicate.wire import mark_varying, varying_axes
from jdml.sharding.constrain import automatic_axes
from jdml.sharding.platforms import platform

__all__ = ["branch", "choose", "first_branch"]


def branch[T: PyTree](
    predicate: jax.Array, if_true: Callable[[], T], if_false: Callable[[], T]
) -> T:
    """``jax.lax.cond`` whose results may vary over different mesh axes in the two branches.

    Args:
      predicate: bool scalar. It must be the same on every worker; otherwise a collective inside a
        branch would deadlock.
      if_true: A function without arguments that returns a pytree of arrays.
      if_false: A function whose result has the same structure, shapes and dtypes.
    """
    return jax.lax.cond(predicate, *_alike([if_true, if_false]))


def choose[T: PyTree](
    name: str, index: jax.Array, branches: Sequence[Callable[[], T]]
) -> tuple[T, dict[str, jax.Array]]:
    """Runs ``branches[index]()``; returns its result and the metric ``{"branch.NAME": index}``.

    The metric belongs in the state of the transformation. A compiled program contains the
    collectives of all branches; with the metric, ``jdml.sharding.bytes_per_axis(..., taken=...)``
    counts only those that ran.

    Args:
      name: A name that is unique in the Optax chain, made of letters, digits, ``_`` and ``.``.
      index: bool or int scalar, the same on every worker, as in :func:`branch`.
      branches: As for ``jax.lax.switch``, but the results may vary over different mesh axes; for a
        bool ``(if False, if True)``.
    """
    index = index.astype(jnp.int32)
    typed = _alike(branches)
    with jax.named_scope(f"branch.{name}"):
        result = jax.lax.switch(index, typed)
    return result, {f"branch.{name}": index.astype(jnp.float32)}


def is_one_cpu_device() -> bool:
    """Whether this worker is a single CPU device, which therefore holds its arrays unsharded."""
    return platform() == "cpu" and not automatic_axes()


def first_branch(name: str) -> dict[str, jax.Array]:
    """The metrics of :func:`choose` before the first step."""
    return {f"branch.{name}": jnp.zeros((), jnp.float32)}


def _alike[T: PyTree](branches: Sequence[Callable[[], T]]) -> list[Callable[[], T]]:
    """Wraps the branches so that their results have equal types."""
    # Replaying a jaxpr is faster than tracing the branch again. With jit instead, the conditional
    # would not see which results are unchanged operands, and XLA would copy them.
    jaxprs, types = zip(*(jax.make_jaxpr(f, return_shape=True)() for f in branches), strict=True)
    varying = jax.tree.map(lambda *xs: frozenset[str]().union(*map(varying_axes, xs)), *types)

    def mark(x: jax.Array, axes: frozenset[str]) -> jax.Array:
        return mark_varying(x, tuple(sorted(axes)))

    def replay(jaxpr: Jaxpr, like: PyTree) -> T:
        result = jax.tree.unflatten(jax.tree.structure(like), jaxpr_as_fun(jaxpr)())
        return jax.tree.map(mark, result, varying)

    return [functools.partial(replay, *traced) for traced in zip(jaxprs, types, strict=True)]
