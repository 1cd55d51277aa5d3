"""Extends JAX's error for an operation that mixes host and device arrays.

The operation may be anywhere in the user's code, so no function of jdml could catch the error.
"""

import functools
from typing import Any


@functools.cache
def explain_mixed_memories(advice: str) -> None:
    """Appends ``advice`` to that error from now on."""
    from jax._src.lax import utils

    check = utils._default_memory_space_rule

    def check_with_advice(*args: Any, **kwargs: Any) -> Any:
        try:
            return check(*args, **kwargs)
        except ValueError as error:
            raise ValueError(f"{error}. {advice}") from None

    utils._default_memory_space_rule = check_with_advice
