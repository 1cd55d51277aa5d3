"""Guards the calls of a step that donates its state, which deletes the arrays that were passed."""

from typing import Any

import jax
import jax.numpy as jnp

from jdml._typing import PyTree
from jdml.sharding.multihost.arrays import is_deleted
from jdml.sharding.paths import leaves_with_paths


def check_not_deleted(caller: str, arrays: PyTree, remedy: str = "") -> None:
    """Raises ``ValueError`` if an array was donated; unlike JAX's error, it names the array.

    ``remedy`` is a sentence on the options that turn donation off, if the step has any.
    """
    if any(map(is_deleted, jax.tree.leaves(arrays))):
        path = next(path for path, array in leaves_with_paths(arrays) if is_deleted(array))
        message = (
            f"{caller}: the array {path!r} was deleted, because an earlier step reused its memory. "
            f"Pass the state that it returned, or a copy (jax.tree.map(jnp.copy, ...))."
        )
        raise ValueError(f"{message} {remedy}".rstrip())


def copy_aliased_arrays(state: PyTree, others: PyTree) -> PyTree:
    """Copies each array in ``state`` that is a duplicate or is in ``others``, for safe donation."""
    seen = {id(x) for x in jax.tree.leaves(others)}

    def copy_if_aliased(x: Any) -> Any:
        is_shared = id(x) in seen and isinstance(x, jax.Array)
        seen.add(id(x))
        return jnp.copy(x) if is_shared else x

    return jax.tree.map(copy_if_aliased, state)
