"""The parameters of experts."""

from typing import NamedTuple

import jax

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
