"""Keeps 64-bit integers from wrapping around when JAX narrows them to 32 bits.

A batch often has such a column, like an id or a timestamp, which the loss never reads. So the
column is replaced by a placeholder, and only using that is an error.
"""

import dataclasses
from typing import Any, NoReturn

import jax
import numpy as np

from jdml.sharding.paths import path_str

_NUMPY_TYPES = np.ndarray, np.generic


def would_wrap(x: Any) -> bool:
    """Returns whether ``x`` has NumPy integers that JAX cannot hold."""
    if not isinstance(x, _NUMPY_TYPES) or x.itemsize < 8 or x.dtype.kind not in "iu" or not x.size:
        return False
    limits = np.iinfo(jax.dtypes.canonicalize_dtype(x.dtype))
    return limits.dtype != x.dtype and not limits.min <= x.min() <= x.max() <= limits.max


def describe_wrapping(name: str) -> str:
    """Returns the error message for an array for which :func:`would_wrap` holds."""
    return (
        f"{name} has integers beyond 32 bits, which would wrap around in JAX. Number them from 0, "
        "or call jax.config.update('jax_enable_x64', True) first."
    )


@jax.tree_util.register_static
@dataclasses.dataclass(frozen=True, repr=False)
class IntegersBeyond32Bits:
    """A pytree without leaves that raises ``ValueError`` when it is used like an array."""

    name: str

    def __repr__(self) -> str:  # JAX's own errors show it
        return f"<{describe_wrapping(self.name)}>"

    def __getattr__(self, attribute: str) -> NoReturn:
        if attribute.startswith("_") or not hasattr(jax.Array, attribute):
            raise AttributeError(attribute)
        self._refuse()

    def _refuse(self, *args: Any, **kwargs: Any) -> NoReturn:
        raise ValueError(describe_wrapping(self.name))

    def __eq__(self, other: object) -> bool:
        return (
            self.name == other.name if isinstance(other, IntegersBeyond32Bits) else self._refuse()
        )

    def __hash__(self) -> int:
        return hash(self.name)

    __array__ = __index__ = __getitem__ = __len__ = __neg__ = _refuse
    __lt__ = __le__ = __gt__ = __ge__ = __lshift__ = __rshift__ = __pow__ = _refuse
    __add__ = __sub__ = __mul__ = __truediv__ = __floordiv__ = __mod__ = _refuse
    __radd__ = __rsub__ = __rmul__ = __rtruediv__ = __rfloordiv__ = __rmod__ = _refuse
    __and__ = __or__ = __xor__ = __rand__ = __ror__ = __rxor__ = __matmul__ = _refuse


def hide_wide_integers(batch: Any) -> Any:
    """Returns the batch with a placeholder for each array whose integers would wrap around.

    Raises:
      ValueError: the batch has no other array.
    """
    leaves = jax.tree.leaves(batch)
    if not any(map(would_wrap, leaves)):
        return batch

    def hide(path: Any, x: Any) -> Any:
        if not would_wrap(x):
            return x
        name = f"the batch's entry {path_str(path)!r}" if path else "the batch"
        if all(map(would_wrap, leaves)):
            raise ValueError(describe_wrapping(name))
        return IntegersBeyond32Bits(name)

    return jax.tree.map_with_path(hide, batch)
