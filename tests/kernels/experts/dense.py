"""The reference that applies every expert to every token."""

import jax
import jax.numpy as jnp

from jdml.kernels.experts.kernels import Kernels
from jdml.kernels.experts.routing import Routing, combine_weights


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
