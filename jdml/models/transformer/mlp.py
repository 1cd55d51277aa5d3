"""The position-wise part of a layer: SwiGLU, GEGLU, or two matmuls with GELU.

The hidden units can be sharded over a mesh axis. The first matmuls then need no communication, and
the last one needs a sum over the axis (Shoeybi et al., "Megatron-LM", 2019).

References: Shazeer, "GLU Variants Improve Transformer", 2020; Hendrycks and Gimpel, "Gaussian Error
Linear Units", 2016.
"""

import functools

import jax
from flax import nnx

from jdml.models.transformer.config import TransformerConfig
from jdml.models.transformer.layers import projection
from jdml.sharding import AxesExcept, constrain


class FeedForward(nnx.Module):
    """``(silu(x @ gate) * (x @ up)) @ down``, each matmul with its bias if there are any.

    With ``config.mlp="geglu"`` the gate uses GELU (in its tanh approximation) instead of SiLU.
    ``"gelu"`` has no gate: ``gelu(x @ up) @ down``.

    Args:
      config: shapes and dtypes.
      rngs: stream ``params``.
      width: number of hidden units; None for ``config.mlp_dim``.
    """

    def __init__(self, config: TransformerConfig, rngs: nnx.Rngs, width: int | None = None):
        self.kind = config.mlp
        embed, hidden = (config.embed_dim,), (width or config.mlp_dim,)
        dense = functools.partial(projection, config, rngs=rngs, bias=config.bias)
        if self.kind != "gelu":
            self.gate = dense(embed, hidden, ("embed", "mlp"))
        self.up = dense(embed, hidden, ("embed", "mlp"))
        self.down = dense(hidden, embed, ("mlp", "embed"), residual=True)

    def __call__(self, x: jax.Array) -> jax.Array:
        """``x`` [batch, seq, embed] → the same shape."""
        x = gather_positions(x)
        if self.kind == "gelu":
            hidden = jax.nn.gelu(self.up(x))
        elif self.kind == "geglu":
            hidden = jax.nn.gelu(self.gate(x)) * self.up(x)
        else:
            hidden = jax.nn.silu(self.gate(x)) * self.up(x)
        return self.down(constrain(hidden, "batch", AxesExcept("seq", "mlp"), "mlp"))


def gather_positions(x: jax.Array) -> jax.Array:
    """Gathers the positions of ``x`` if they are sharded over the axis of the hidden units."""
    return constrain(x, "batch", AxesExcept("seq", "mlp"), "embed")
