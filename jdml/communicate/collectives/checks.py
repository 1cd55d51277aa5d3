"""Argument checks for all collectives."""

import jax
import jax.numpy as jnp

from jdml._typing import PyTree
from jdml.communicate.codecs import Codec
from jdml.communicate.codecs.base import Reducer
from jdml.communicate.codecs.names import format_codec
from jdml.communicate.collectives.payloads import Axis
from jdml.communicate.compression import Compression, split_feedback
from jdml.communicate.error_feedback import ErrorFeedback
from jdml.sharding.constrain import is_axis_bound
from jdml.sharding.paths import leaves_with_paths


def check_names(name: str, axis: Axis) -> None:
    """Raises ``ValueError`` unless ``axis`` is a name or a tuple of different names."""
    names = (axis,) if isinstance(axis, str) else axis
    if (
        not isinstance(names, tuple)
        or not names
        or not all(isinstance(a, str) for a in names)
        or len(set(names)) < len(names)
    ):
        raise ValueError(
            f"{name}: axis={axis!r}; expected the name of a mesh axis, or a tuple of different "
            "names."
        )


def check_codec(name: str, codec: Compression, *, reducers: bool) -> None:
    """Raises ``ValueError`` unless this collective supports ``codec``."""
    if not (codec is None or isinstance(codec, (Codec, ErrorFeedback, Reducer))):
        raise ValueError(
            f"{name}: codec={format_codec(codec)} is not a codec. Expected None, a codec such as "
            "int8(), or error_feedback(int8()); did you forget to call the factory?"
        )
    if isinstance(codec, Reducer) and not reducers:
        raise ValueError(
            f"{name}: the reducer {format_codec(codec)} is not supported, because it only "
            "computes means. Use a codec such as int8(); all_reduce_mean supports "
            f"{format_codec(codec)}."
        )


def check_call(
    name: str,
    x: PyTree,
    axis: Axis,
    codec: Compression,
    key: jax.Array | None,
    residual: PyTree | None,
    *,
    allows_complex: bool = False,
) -> int:
    """Raises ``ValueError`` for invalid arguments; returns the number of workers."""
    for path, leaf in leaves_with_paths(x):
        dtype = jnp.result_type(leaf)
        if not jnp.issubdtype(dtype, jnp.inexact if allows_complex else jnp.floating):
            raise ValueError(
                f"{name}: leaf {path!r} has dtype {dtype}; expected floating point. Cast it, or "
                "leave it out of the tree."
            )
    inner, feedback = split_feedback(codec)
    if inner is not None and inner.needs_key and key is None:
        raise ValueError(
            f"{name}: {format_codec(inner)} draws random numbers; pass key=, the same on every "
            "worker and different each step."
        )
    if feedback:
        shapes = [jnp.shape(leaf) for leaf in jax.tree.leaves(x)]
        if residual is None or [jnp.shape(e) for e in jax.tree.leaves(residual)] != shapes:
            raise ValueError(
                f"{name}: error feedback needs residual=, f32 and shaped like x; start from zeros "
                "and pass the returned residual to the next round."
            )
    elif residual is not None and not isinstance(codec, Reducer):
        raise ValueError(f"{name}: residual= is used only with codec=error_feedback(...).")
    try:
        return int(jax.lax.axis_size(axis))
    except NameError as error:
        raise ValueError(
            f"{name}: axis {axis!r} is not bound here. A collective needs a jax.shard_map or "
            f"jax.pmap over that axis. {advise_on_unbound_axis(axis)}"
        ) from error


def advise_on_unbound_axis(axis: Axis) -> str:
    """Returns the part of an error message that says how to train with workers on ``axis``."""
    if is_axis_bound("data"):
        return "Check the name: did you mean 'data'?"
    advice = (
        "For a quantized all-reduce, use jdml.jit(step, codec=int8()) with a plain optimizer; for "
        f"a method in the Optax chain, use jdml.jit(step, workers={axis!r}) with the state from "
        "step.init, or jdml.Trainer."
    )
    if axis != "data":
        advice += " Unless you pass a mesh of your own, the workers' axis must be named 'data'."
    return advice
