"""Derivatives of compressed collectives.

Rounding has no useful derivative, so a compressed collective is differentiated like the exact one
(a straight-through estimator). Where the transpose of the exact collective communicates, it is
compressed with the same codec:

==================================  ==================================================
forward                             backward
==================================  ==================================================
all-reduce with a varying result    all-reduce
all-gather with a varying result    reduce-scatter
reduce-scatter                      all-gather
all-to-all                          all-to-all
a result that is invariant          none: every worker already has the whole cotangent
==================================  ==================================================

Under ``check_vma=False`` and ``pmap``, JAX treats every result as varying.
"""

import functools
from collections.abc import Callable
from typing import Any, Literal, NamedTuple

import jax
import jax.numpy as jnp

from jdml._checks import check_choice
from jdml._typing import PyTree
from jdml.communicate.buckets import widen
from jdml.communicate.codecs.names import format_codec
from jdml.communicate.codecs.plain import Identity
from jdml.communicate.collectives.payloads import Axis, key_of
from jdml.communicate.collectives.shards import explicit_spec, with_explicit_spec
from jdml.communicate.compression import MIN_ACTIVATION_BITS, Compression, can_carry_activations
from jdml.communicate.wire import is_type_checked, mark_varying, varying_axes
from jdml.sharding.constrain import manual_axes
from jdml.sharding.trees.divisibility import entry_to_axes

ResultType = Literal["invarying", "varying"]
"""The type of a result that is equal on all workers, as in ``jax.lax.all_gather(to=...)``."""

_BACKWARD_KEY = 1 << 29
"""The backward exchange folds this number into the key, whereas buckets fold in small ones."""


class Derivative(NamedTuple):
    """How a collective is differentiated.

    Attributes:
      exact: The collective of ``jax.lax``, for one leaf.
      transpose: ``(cotangents, key) -> cotangents``, compressed, for a varying result.
      to: The type of the result.
    """

    exact: Callable[[jax.Array], jax.Array]
    transpose: Callable[[PyTree, jax.Array | None], PyTree]
    to: ResultType


def run_with_derivative(
    name: str,
    collective: Callable[[PyTree, jax.Array | None, PyTree], tuple[PyTree, PyTree]],
    derivative: Derivative,
    axis: Axis,
    codec: Compression,
    arguments: tuple[PyTree, jax.Array | None, PyTree],
) -> PyTree:
    """Runs ``collective(x, key, residual) -> (result, residual)`` with a derivative in x.

    Returns:
      The result; if ``arguments`` have a residual, ``(result, new residual)``.
    """
    check_choice(name, "to", derivative.to, ("invarying", "varying"))
    x, key, residual = arguments
    x = jax.tree.map(jnp.asarray, x)

    def forward(x: PyTree, key: jax.Array | None, residual: PyTree = None) -> PyTree:
        result, new_residual = collective(x, key, residual)
        if derivative.to == "varying":
            result = mark_varying(result, axis)
        return result if residual is None else (result, new_residual)

    if codec is not None and not can_carry_activations(codec):
        return with_transpose(forward, functools.partial(_refuse, name, codec))(x, key, residual)
    if codec is None or isinstance(codec, Identity) or not _sends_cotangents(axis, derivative.to):
        return _with_exact_tangents(forward, derivative.exact)(x, key)
    x = mark_varying(mark_varying(x, axis), () if key is None else tuple(varying_axes(key)))
    types = jax.tree.map(jax.typeof, x)

    def backward(cotangents: PyTree, key: jax.Array | None) -> PyTree:
        cotangents = derivative.transpose(cotangents, key_of(key, _BACKWARD_KEY))
        return jax.tree.map(_cast_type, cotangents, types)

    return with_transpose(forward, backward)(x, key)


def attach_mean_derivative(
    name: str, mean: PyTree, x: PyTree, axis: Axis, codec: Compression
) -> PyTree:
    """Returns ``mean``, a compressed and invariant mean of ``x``, with the exact one's derivative.

    Unlike :func:`run_with_derivative`, this leaves the exchange itself outside of the rule.
    """
    if not can_carry_activations(codec):
        refuse = functools.partial(_refuse, name, codec)
        return with_transpose(lambda x, mean: mean, refuse)(x, mean)
    exact = functools.partial(jax.lax.pmean, axis_name=axis)
    return _with_exact_tangents(lambda x, mean: mean, exact)(x, mean)


def refuse_derivative(name: str, result: PyTree, x: PyTree, advice: str) -> PyTree:
    """Returns ``result``, a compressed function of ``x``; its backward pass raises an error."""

    def refuse(*_: Any) -> PyTree:
        raise ValueError(f"{name}: cannot differentiate through compressed messages. {advice}")

    return with_transpose(lambda x, result: result, refuse)(x, result)


def with_transpose(
    forward: Callable[..., PyTree], backward: Callable[..., PyTree]
) -> Callable[..., PyTree]:
    """Returns ``forward(x, *rest)``, whose VJP in x is ``backward(cotangent, *rest)``."""
    function = jax.custom_vjp(lambda x, rest: forward(x, *rest))
    function.defvjp(
        lambda x, rest: (function(x, rest), rest),
        lambda rest, cotangent: (backward(cotangent, *rest), None),
    )
    return lambda x, *rest: function(x, rest)


def _sends_cotangents(axis: Axis, to: ResultType) -> bool:
    """Whether the backward pass has to communicate."""
    names = entry_to_axes(axis)
    # Along an axis of vmap nothing is sent, and a custom VJP could not tell whether vmap has
    # already summed its cotangent.
    if not manual_axes() >= set(names):
        return False
    return to == "varying" or not all(map(is_type_checked, names))


def _with_exact_tangents(
    forward: Callable[[PyTree, jax.Array | None], PyTree], exact: Callable[[jax.Array], jax.Array]
) -> Callable[[PyTree, jax.Array | None], PyTree]:
    function = jax.custom_jvp(lambda x, key: forward(x, key))

    def tangent_of(result: jax.Array, tangent: jax.Array) -> jax.Array:
        if not result.size:
            return jnp.zeros_like(result)
        # XLA's CPU back end aborts on a sum of bfloat16 beside automatic axes.
        tangent = exact(tangent if jnp.iscomplexobj(tangent) else widen(tangent))
        return _cast_type(tangent.astype(result.dtype), jax.typeof(result))

    @function.defjvp
    def _(primals: tuple[Any, ...], tangents: tuple[Any, ...]) -> tuple[PyTree, PyTree]:
        results = function(*primals)
        return results, jax.tree.map(tangent_of, results, tangents[0])

    return function


def _cast_type(x: jax.Array, like: Any) -> jax.Array:
    """Gives ``x`` the varying axes and the explicit sharding of the type ``like``."""
    x = mark_varying(x, tuple(varying_axes(like)))
    return with_explicit_spec(x, explicit_spec(like))


def _refuse(name: str, codec: Compression, *_: Any) -> PyTree:
    raise ValueError(
        f"{name}: cannot differentiate through codec={format_codec(codec)}, because a backward "
        f"pass has no error feedback. Use a dense codec of at least {MIN_ACTIVATION_BITS} bits "
        "without state, such as int8()."
    )
