"""Encodes pytrees of NumPy arrays, leaf by leaf, for the exchange between workers and server.

In asynchronous training, workers push updates to a parameter server and pull its parameters. Each
direction has a :class:`Format`, with an optional compression codec. The reported bytes are
``nbytes`` of the arrays that are actually sent.
"""

import functools
from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jdml._typing import PyTree
from jdml.communicate.codecs import Codec
from jdml.communicate.codecs.base import Reducer
from jdml.communicate.codecs.names import format_codec
from jdml.communicate.compression import split_feedback
from jdml.communicate.pace.errors import NotFinite
from jdml.sharding.paths import leaves_with_paths

Leaves = tuple[np.ndarray, ...]
"""The leaves of a pytree, read-only."""


class Parcel(NamedTuple):
    """An encoded pytree.

    Attributes:
      content: The leaves, encoded if there is a codec.
      nbytes: Total size of all arrays in ``content``.
    """

    content: Any
    nbytes: int


class Format:
    """The structure, shapes and dtypes of a pytree, with methods to encode and decode it."""

    def __init__(self, like: PyTree, compression: Any, where: str = "") -> None:
        """Records the structure of a pytree and validates the codec.

        Args:
          like: A pytree with the structure, shapes and dtypes of the parameters.
          compression: None, a codec, or ``error_feedback(codec)``.
          where: The direction, ``"push"`` or ``"pull"``. Pulls do not support error feedback.
        """
        codec, self.feedback = _checked_codec(compression, where)
        named = leaves_with_paths(like)
        self.treedef: Any = jax.tree.structure(like)
        self.paths = tuple(path for path, _ in named)
        self.shapes = tuple(np.shape(x) for _, x in named)
        self.dtypes = tuple(np.asarray(x).dtype for _, x in named)
        self.codec = codec
        if codec is not None:
            for path, dtype in zip(self.paths, self.dtypes, strict=True):
                if not jnp.issubdtype(dtype, jnp.floating):
                    raise ValueError(
                        f"leaf {path!r} has dtype {dtype}, but {format_codec(codec)} encodes only "
                        "floats. Remove integers from the parameters, or use no codec."
                    )

    def leaves(self, tree: PyTree, what: str) -> Leaves:
        """Returns the leaves of a tree, after checking its structure and shapes.

        Raises:
          ValueError: the tree differs; names the first leaf that does.
        """
        leaves, treedef = jax.tree.flatten(tree)
        if treedef != self.treedef:
            got = {path for path, _ in leaves_with_paths(tree)}
            missing, extra = set(self.paths) - got, got - set(self.paths)
            raise ValueError(
                f"{what}: expected a tree like the parameters; missing: {sorted(missing) or '-'}, "
                f"unexpected: {sorted(extra) or '-'}"
                + ("." if missing or extra else f"; containers differ: {treedef}.")
            )
        arrays = tuple([x if type(x) is np.ndarray else np.asarray(x) for x in leaves])
        for x, shape, path in zip(arrays, self.shapes, self.paths, strict=True):
            if x.shape != shape:
                raise ValueError(
                    f"{what}: leaf {path!r} has shape {x.shape}, the parameter has {shape}."
                )
        return arrays

    def __getstate__(self) -> dict[str, Any]:
        # A treedef with custom node classes cannot be pickled, but a pytree can.
        state = self.__dict__.copy()
        treedef = state.pop("treedef")
        return state | {"like": jax.tree.unflatten(treedef, range(treedef.num_leaves))}

    def __setstate__(self, state: dict[str, Any]) -> None:
        self.__dict__.update(state)
        self.treedef = jax.tree.structure(self.__dict__.pop("like"))

    def checked(self, leaves: Sequence[np.ndarray]) -> Leaves:
        """Checks leaves from a saved state, and returns them.

        Raises:
          ValueError: their number, a shape or a dtype differs; names the first such leaf.
        """
        if len(leaves) != len(self.paths):
            raise ValueError(
                f"restore: the saved model has {len(leaves)} leaves, but the parameters have "
                f"{len(self.paths)}; use the model that was saved."
            )
        for x, path, shape, dtype in zip(leaves, self.paths, self.shapes, self.dtypes, strict=True):
            if (x.shape, x.dtype) != (shape, dtype):
                raise ValueError(
                    f"restore: the saved leaf {path!r} is {x.dtype}{list(x.shape)}, but the "
                    f"parameter is {dtype}{list(shape)}; use the model that was saved."
                )
        return tuple(leaves)

    def tree(self, leaves: Leaves) -> PyTree:
        return jax.tree.unflatten(self.treedef, leaves)

    def key(self, seed: int, number: int) -> jax.Array | None:
        """A random key for :meth:`encode`, if the codec needs one."""
        if self.codec is None or not self.codec.needs_key:
            return None
        return jax.random.fold_in(jax.random.key(seed), number)

    def encode(self, leaves: Leaves, key: jax.Array | None = None) -> Parcel:
        """Encodes leaves; without a codec they are not changed."""
        if self.codec is None:
            return Parcel(leaves, sum([x.nbytes for x in leaves]))
        content = jax.tree.map(np.asarray, _encoded(leaves, key, self.codec))
        return Parcel(content, sum(x.nbytes for x in jax.tree.leaves(content)))

    def pushed(self, update: PyTree | Parcel) -> Parcel:
        """Returns a pushed update as a parcel; accepts a plain pytree only without a codec."""
        if isinstance(update, Parcel):
            return update
        if self.codec is not None:
            raise ValueError(
                f"push: updates are encoded with {format_codec(self.codec)}; push what "
                "server.sender(worker)(update, seq) returns."
            )
        return self.encode(self.leaves(update, "push"))

    def decode(self, parcel: Parcel) -> Leaves:
        """Decodes leaves to their original dtypes."""
        if self.codec is None:
            return parcel.content
        return tuple(read_only(np.asarray(x)) for x in _decoded(parcel.content, self.codec))


@functools.partial(jax.jit, static_argnames="codec")
def _encoded(leaves: Any, key: jax.Array | None, codec: Codec) -> tuple[Any, ...]:
    keys: Any = [None] * len(leaves) if key is None else jax.random.split(key, len(leaves))
    return tuple(codec.encode(x, k) for x, k in zip(leaves, keys, strict=True))


@functools.partial(jax.jit, static_argnames="codec")
def _decoded(content: tuple[Any, ...], codec: Codec) -> tuple[jax.Array, ...]:
    return tuple(codec.decode(encoded) for encoded in content)


class UpdateEncoder:
    """Encodes a worker's updates; with error feedback it stores the compression error.

    That error, ``residual``, is added to the next update before it is encoded. Non-finite elements
    of the error are replaced by zeros.
    """

    def __init__(self, fmt: Format, seed: int, worker: int) -> None:
        self._format, self._key = fmt, fmt.key(seed, worker)
        self.residual: Leaves | None = None

    def __call__(self, update: PyTree, seq: int) -> Parcel:
        leaves = self._format.leaves(update, "push")
        key = None if self._key is None else jax.random.fold_in(self._key, seq)
        if not self._format.feedback:
            return self._format.encode(leaves, key)
        if self.residual is not None:
            leaves = tuple(x + e for x, e in zip(leaves, self.residual, strict=True))
        parcel = self._format.encode(leaves, key)
        errors = (x - y for x, y in zip(leaves, self._format.decode(parcel), strict=True))
        self.residual = tuple(np.where(np.isfinite(e), e, np.zeros_like(e)) for e in errors)
        return parcel


def _checked_codec(content: Any, where: str) -> tuple[Codec | None, bool]:
    """Checks the codec for pushes or pulls; returns ``(codec, whether to use error feedback)``.

    Raises:
      ValueError: it is not a codec, or it needs state that is not available for this direction.
    """
    codec, feedback = split_feedback(content)
    if isinstance(codec, Reducer):
        raise ValueError(
            f"{where}={content}: a reducer is not supported, because it needs workers that "
            "exchange synchronously. Use a codec such as int8()."
        )
    if codec is not None and not isinstance(codec, Codec):
        raise ValueError(f"{where}={content!r}: expected None, or a codec such as int8().")
    if feedback and where == "pull":
        raise ValueError(
            f"pull={content}: error feedback is not supported, because the server stores no "
            "residuals. Pass the codec alone; only push supports error_feedback."
        )
    return codec, feedback is not None


def is_finite(tree: PyTree) -> bool:
    return all(np.isfinite(leaf).all() for leaf in jax.tree.leaves(tree))


def check_finite(update: PyTree, worker: int) -> None:
    """Raises `NotFinite` if an update of this worker has NaN or infinite values."""
    if not is_finite(update):
        raise NotFinite(
            f"an update of worker {worker} is not finite, and was not applied. Check its batches, "
            "lower the learning rate, or skip such steps with optax.apply_if_finite."
        )


def empty_like(leaves: Leaves) -> Leaves:
    """Uninitialized arrays of the same shapes and dtypes."""
    return tuple(np.empty_like(x) for x in leaves)


def read_only(x: np.ndarray) -> np.ndarray:
    """Forbids writing to the array, and returns it."""
    x.flags.writeable = False
    return x


def frozen(x: Any) -> np.ndarray:
    """A read-only copy."""
    return read_only(np.array(x))
