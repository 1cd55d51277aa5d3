"""Helpers for writing distributed training methods as Optax transformations.

The methods of ``jdml.aggregate`` receive a ``Wire`` in ``update``. It is the per-step context for
communication, with the random key and the parameters' partition specs.
"""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import optax

from jdml._typing import PyTree
from jdml.communicate import Wire
from jdml.communicate.branch import choose
from jdml.communicate.frequency import Every
from jdml.communicate.summed_gradients import check_not_summed
from jdml.communicate.transport import Axis
from jdml.sharding.paths import leaves_with_paths


def transformation(
    name: str,
    axis: Axis,
    init: Callable[[PyTree], Any],
    update: Callable[..., Any],
    *,
    needs_params: bool = False,
) -> optax.GradientTransformationExtraArgs:
    """An Optax transformation that calls ``update(updates, state, params, wire, **extra)``.

    Args:
      name: The method's name in messages.
      axis: The worker axis.
      init: As in Optax.
      update: Gets None for ``params`` and an empty ``Wire`` if its caller leaves them out.
      needs_params: Whether a call without parameters is an error.
    """

    def optax_update(
        updates: PyTree,
        state: Any,
        params: PyTree = None,
        *,
        wire: Wire | None = None,
        **extra: Any,
    ) -> tuple[PyTree, Any]:
        if needs_params and params is None:
            raise ValueError(
                f"{name} needs the parameters: call tx.update(updates, state, params)."
            )
        # jdml's steps and enclosing methods pass a wire, so only the user's own call is checked.
        if wire is None:
            # Workers with equal updates may still have different parameters to exchange.
            check_not_summed(name, (updates, params) if needs_params else updates, axis)
        return update(updates, state, params, wire or Wire(None), **extra)

    return optax.GradientTransformationExtraArgs(init, optax_update)


def check_real(name: str, params: PyTree) -> None:
    """Raises ``ValueError`` for complex weights, which a step's ``consensus`` does not average."""
    for path, weight in leaves_with_paths(params):
        if jnp.issubdtype(jnp.result_type(weight), jnp.complexfloating):
            raise ValueError(
                f"{name}: the weight {path!r} is complex; expected real weights. Keep its real and "
                "imaginary parts as two weights, or use mean_gradients."
            )


def if_due[T](
    name: str, every: Every, due: jax.Array, exchange: Callable[[], T], otherwise: T
) -> tuple[T, dict[str, jax.Array]]:
    """Runs ``exchange()`` if ``due`` is true, and otherwise returns ``otherwise``.

    Returns:
      The result, and a metric that records which branch was taken. With ``every=1`` the exchange is
      unconditional, and there is no metric.
    """
    return (exchange(), {}) if every == 1 else choose(name, due, (lambda: otherwise, exchange))


def updates_to(new: PyTree, params: PyTree, like: PyTree) -> PyTree:
    """The updates that move ``params`` to ``new``, in the dtypes of the updates ``like``."""
    return jax.tree.map(lambda y, x, u: (y - x).astype(u.dtype), new, params, like)


def f32_zeros(params: PyTree) -> PyTree:
    """f32 zeros, shaped and placed like the parameters."""
    return jax.tree.map(lambda p: jnp.zeros_like(p, dtype=jnp.float32), params)


def in_f32(tree: PyTree) -> PyTree:
    """Casts every leaf to f32."""
    return jax.tree.map(lambda x: x.astype(jnp.float32), tree)
