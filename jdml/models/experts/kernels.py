"""The parameters of experts, and the reference that applies every expert to every token."""

from typing import NamedTuple

import jax
import jax.numpy as jnp

from jdml.models.experts.routing import Routing, combine_weights
from jdml.sharding import AxesExcept


class Kernels(NamedTuple):
    """``(silu(x @ gate) * (x @ up)) @ down``; without a gate ``gelu(x @ up) @ down``.

    ``gate``, ``up``: [experts, embed, mlp]; ``down``: [experts, mlp, embed].
    """

    gate: jax.Array | None
    up: jax.Array
    down: jax.Array

    def activation(self, gate: jax.Array | None, up: jax.Array) -> jax.Array:
        """The hidden units, from the matmuls with ``gate`` and ``up``."""
        return jax.nn.gelu(up) if gate is None else jax.nn.silu(gate) * up


class GeluKernels(Kernels):
    """``(gelu(x @ gate) * (x @ up)) @ down``."""

    def activation(self, gate: jax.Array | None, up: jax.Array) -> jax.Array:
        """See ``Kernels``."""
        return jax.nn.gelu(up) if gate is None else jax.nn.gelu(gate) * up


# Rules may shard the ``embed`` dim of all other weights over the axis of the experts.
UP_NAMES = ("experts", AxesExcept("embed", "experts"), "mlp")
DOWN_NAMES = ("experts", "mlp", AxesExcept("embed", "experts"))


def evaluate_densely(
    x: jax.Array, routing: Routing, kernels: Kernels, kept: jax.Array | None = None
) -> jax.Array:
    """``y = Σ_e weight_e(x) · expert_e(x)``, with E / k times as many matmuls as necessary.

    It applies all E experts, although each token selects only k. ``evaluate_dropless`` and
    ``evaluate_with_capacity`` must give the same result.

    Args:
      x: [..., embed].
      routing: the routing of these tokens.
      kernels: the kernels of all experts.
      kept: bool [..., k], choices that are not dropped; None for all.

    Returns:
      Shaped like ``x``, in its dtype; summed in float32.
    """
    up = jnp.einsum("...d,edf->...ef", x, kernels.up)
    gate = None if kernels.gate is None else jnp.einsum("...d,edf->...ef", x, kernels.gate)
    outputs = jnp.einsum("...ef,efd->...ed", kernels.activation(gate, up), kernels.down)
    weights = combine_weights(routing, kept)
    return jnp.sum(outputs.astype(jnp.float32) * weights[..., None], axis=-2).astype(x.dtype)
