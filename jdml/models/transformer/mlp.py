"""The position-wise part of a block: SwiGLU, GEGLU, or two layers with GELU.

The hidden units can be sharded over a mesh axis. The first products then need no communication, and
the last one needs a sum over the axis (Shoeybi et al., "Megatron-LM", 2019).

References: Shazeer, "GLU Variants Improve Transformer", 2020; Hendrycks and Gimpel, "Gaussian Error
Linear Units", 2016.
"""

import jax
from flax import nnx

from jdml.models.transformer.config import TransformerConfig
from jdml.models.transformer.layers import Dense, projection
from jdml.sharding import AxesExcept, constrain


class SwiGLU(nnx.Module):
    """``(silu(x @ gate) * (x @ up)) @ down``, each product with its bias if there are any.

    With ``config.mlp="geglu"`` the gate uses GELU (in its tanh approximation) instead of SiLU.

    Args:
      config: shapes and dtypes.
      rngs: stream ``params``.
    """

    def __init__(self, config: TransformerConfig, rngs: nnx.Rngs):
        self.is_gelu = config.mlp == "geglu"
        self.gate = _into(config, rngs)
        self.up = _into(config, rngs)
        self.down = _out_of(config, rngs)

    def __call__(self, x: jax.Array) -> jax.Array:
        """``x`` [batch, seq, embed] → the same shape."""
        x = _whole(x)
        gate = self.gate(x)
        gate = jax.nn.gelu(gate, approximate=True) if self.is_gelu else jax.nn.silu(gate)
        return self.down(_divided(gate * self.up(x)))


class GeluMLP(nnx.Module):
    """``gelu(x @ up) @ down``, with optional biases; GELU in its tanh approximation.

    Args:
      config: shapes and dtypes.
      rngs: stream ``params``.
    """

    def __init__(self, config: TransformerConfig, rngs: nnx.Rngs):
        self.up = _into(config, rngs)
        self.down = _out_of(config, rngs)

    def __call__(self, x: jax.Array) -> jax.Array:
        """``x`` [batch, seq, embed] → the same shape."""
        hidden = jax.nn.gelu(self.up(_whole(x)), approximate=True)
        return self.down(_divided(hidden))


def make_mlp(config: TransformerConfig, rngs: nnx.Rngs) -> SwiGLU | GeluMLP:
    """The MLP that the configuration asks for."""
    return GeluMLP(config, rngs) if config.mlp == "gelu" else SwiGLU(config, rngs)


def _into(c: TransformerConfig, rngs: nnx.Rngs) -> Dense:
    return projection(c, (c.embed_dim,), (c.mlp_dim,), ("embed", "mlp"), rngs, bias=c.bias)


def _out_of(c: TransformerConfig, rngs: nnx.Rngs) -> Dense:
    names = ("mlp", "embed")
    return projection(c, (c.mlp_dim,), (c.embed_dim,), names, rngs, bias=c.bias, residual=True)


def _whole(x: jax.Array) -> jax.Array:
    """Gathers the positions of ``x`` if they are sharded over the axis of the hidden units."""
    return constrain(x, "batch", AxesExcept("seq", "mlp"), "embed")


def _divided(hidden: jax.Array) -> jax.Array:
    return constrain(hidden, "batch", AxesExcept("seq", "mlp"), "mlp")
