"""Derivatives of fused attention, in both modes and of any order.

A fused kernel has only a forward and a backward pass. A ``custom_vjp`` of these would rule out
``jax.jvp``, so :func:`call_attention` is a ``custom_jvp`` whose tangent is a third kernel::

    tangent = Tangent(q, k, v, dq, dk, dv)   # forward mode runs this, in blocks of queries
    dq, dk, dv = backward(q, k, v, ...)      # reverse mode transposes it to the fused backward pass

A gradient therefore runs only the fused passes. The derivatives of the passes themselves, as in a
Hessian, are those of ``attend_unfused``, which holds the scores of one block of queries at a time.

``floats`` are the operands that have a gradient: queries, keys and values, followed by any biases.
"""

import abc
import dataclasses
import functools
from collections.abc import Callable, Container, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.ad_checkpoint import checkpoint_name
from jax.custom_derivatives import SymbolicZero, zero_from_primal
from jax.interpreters import ad

from jdml._typing import PyTree
from jdml.kernels.attention.form import KEPT
from jdml.kernels.attention.implementations import HUGE, Saved
from jdml.sharding.operations.kernel import call_kernel
from jdml.sharding.operations.kernel_exchange import DISTINCT_KEYS, RepeatedKeys

Floats = Sequence[jax.Array]


class AttentionKernel(abc.ABC):
    """A ``jdml.sharding.operations.kernel.Kernel`` of ``(floats, masks, saved)``.

    It is the backward pass if ``saved`` is given, and otherwise the forward pass.
    """

    shareable_operands: Container[int] = ()

    @abc.abstractmethod
    def attend_unfused(self, floats: Floats, masks: PyTree) -> jax.Array:
        """Computes the output with ordinary operations, which JAX can differentiate."""

    def forward(self, floats: Floats, masks: PyTree) -> Sequence[jax.Array]:
        """Returns the output and the log-sum-exp, as the backward pass needs them."""
        return _call(self, floats, masks, None)

    def results(self, floats: Floats, masks: PyTree, saved: Saved | None) -> list[Any]:
        """Returns the shapes of the output and log-sum-exp, or of the gradients."""
        if saved is not None:
            return list(floats)
        query, _, value = floats[:3]
        output = jax.ShapeDtypeStruct((*query.shape[:-1], value.shape[-1]), query.dtype)
        return [output, jax.ShapeDtypeStruct(query.shape[:-1], jnp.float32)]

    def run_differentiably(
        self, floats: Floats, masks: PyTree, saved: Saved | None
    ) -> Sequence[jax.Array]:
        """See ``Kernel``.

        The backward pass is a function of the floats and the output's gradient alone. The
        log-sum-exp therefore needs no derivative.
        """
        attend = functools.partial(self.attend_unfused, masks=masks)
        if saved is None:
            output = attend(floats)
            return [output, jnp.zeros_like(output[..., 0], jnp.float32)]
        _, pull_back = jax.vjp(attend, list(floats))
        return pull_back(saved.gradient)[0]


@functools.partial(jax.custom_jvp, nondiff_argnums=(0,))
def call_attention(
    kernel: AttentionKernel, floats: Floats, masks: PyTree
) -> tuple[jax.Array, jax.Array]:
    """Returns the output, and the queries that the kernel has marked by a log-sum-exp of HUGE."""
    output, log_sum = checkpoint_name(kernel.forward(floats, masks), KEPT)
    return output, log_sum == HUGE


def _attention_jvp(kernel: AttentionKernel, primals: Any, tangents: Any) -> Any:
    floats, masks = primals
    output, log_sum = checkpoint_name(kernel.forward(floats, masks), KEPT)
    is_marked = log_sum == HUGE
    # Zeros would be stored for the backward pass, and those of a bias are as large as the scores.
    nonzero = [None if isinstance(x, SymbolicZero) else x for x in tangents[0]]
    (tangent,) = _call(_Tangent(kernel, len(floats)), floats, masks, (output, log_sum), nonzero)
    return (output, is_marked), (tangent, zero_from_primal(is_marked, symbolic_zeros=True))


call_attention.defjvp(_attention_jvp, symbolic_zeros=True)


@dataclasses.dataclass(frozen=True)
class _Tangent:
    """A ``LinearKernel`` for the tangent of the output of ``attention``.

    Its operands are ``(floats, masks, forward, tangents)``. ``forward`` has the results of the
    forward pass, which only the transpose reads. A tangent that is zero is None.
    """

    attention: AttentionKernel
    num_floats: int
    repeated_keys: RepeatedKeys = DISTINCT_KEYS

    @property
    def shareable_operands(self) -> Container[int]:
        """The biases, of which reverse mode would otherwise store a copy per mapped element."""
        return range(3, self.num_floats)

    def results(self, floats: Floats, masks: PyTree, *_: Any) -> list[Any]:
        return self.attention.results(floats, masks, None)[:1]

    def is_custom_call(self, device: Any, *_: Any) -> bool:
        return False

    def run(self, device: Any, on_shards: bool, *operands: PyTree) -> Sequence[jax.Array]:
        return self.run_differentiably(*operands)

    def run_differentiably(
        self, floats: Floats, masks: PyTree, _: Any, tangents: Sequence[Any]
    ) -> Sequence[jax.Array]:
        floats = _broadcast_to_tangents(floats, tangents)
        nonzero = {i: tangent for i, tangent in enumerate(tangents) if tangent is not None}

        def attend(perturbed: dict[int, jax.Array]) -> jax.Array:
            operands = [perturbed.get(i, x) for i, x in enumerate(floats)]
            return self.attention.attend_unfused(operands, masks)

        _, tangent = jax.jvp(attend, ({i: floats[i] for i in nonzero},), (nonzero,))
        return [tangent]

    def transpose(
        self,
        call: Callable[..., list[jax.Array]],
        cotangents: Sequence[jax.Array],
        floats: Floats,
        masks: PyTree,
        forward: tuple[jax.Array, jax.Array],
        tangents: Sequence[Any],
    ) -> list[jax.Array]:
        types = [x.aval if ad.is_undefined_primal(x) else x for x in tangents]
        floats = _broadcast_to_tangents(floats, types)
        gradients = call(self.attention, floats, masks, Saved(*forward, cotangents[0]))
        pairs = zip(gradients, tangents, strict=True)
        return [gradient for gradient, tangent in pairs if ad.is_undefined_primal(tangent)]


def _broadcast_to_tangents(floats: Floats, tangents: Sequence[Any]) -> Floats:
    """Broadcasts a bias that ``vmap`` has left shared, if its tangent needs a copy per element."""
    pairs = zip(floats, tangents, strict=True)
    return [x if tangent is None else jnp.broadcast_to(x, tangent.shape) for x, tangent in pairs]


def _call(kernel: Any, floats: Floats, *operands: PyTree) -> list[jax.Array]:
    return call_kernel(kernel, floats[0].ndim - 2, floats, *operands)
