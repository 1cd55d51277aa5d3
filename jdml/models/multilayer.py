"""A multilayer perceptron.

    x [batch, inputs]
    relu(x @ kernel [inputs, widths[0]] + bias) → [batch, widths[0]], and so on
    x @ kernel [widths[-1], num_outputs] + bias → float32 [batch, num_outputs]

The logical names of the hidden layers alternate, ``mlp``, ``embed``, ``mlp``, …. If the network is
sharded over a ``model`` axis, every second matmul needs a sum over the axis, and the others need
no communication.
"""

import math
from dataclasses import dataclass
from itertools import pairwise

import jax
import jax.numpy as jnp
from flax import nnx

from jdml._checks import check_int
from jdml.models.transformer.layers import Dense, check_floats
from jdml.sharding import constrain


@dataclass(frozen=True)
class MLPConfig:
    """The shape of an :class:`MLP`; the defaults have 199,210 parameters.

    Args:
      inputs: number of features of a sample.
      widths: number of units of each hidden layer.
      num_outputs: number of outputs of the linear head.
    """

    inputs: int = 784
    widths: tuple[int, ...] = (200, 200)
    num_outputs: int = 10

    def __post_init__(self) -> None:
        sizes = {"inputs": self.inputs, "num_outputs": self.num_outputs}
        sizes |= {f"widths[{i}]": n for i, n in enumerate(self.widths)}
        for name, size in sizes.items():
            check_int("MLPConfig", name, size)

    @property
    def num_params(self) -> int:
        """Number of weights and biases."""
        return sum((a + 1) * b for a, b in pairwise((self.inputs, *self.widths, self.num_outputs)))


class MLP(nnx.Module):
    """Hidden layers with ReLU, a linear head; without hidden layers, a linear model.

    Call inside ``jdml.sharding.use_rules``, or inside ``no_mesh`` on one device.

    Args:
      config: the shape.
      rngs: stream ``params``. Kernels are truncated normals with standard deviation
        ``sqrt(2 / inputs)``, and ``sqrt(1 / inputs)`` for the head (He et al., "Delving Deep into
        Rectifiers", 2015). Biases are 0.
    """

    def __init__(self, config: MLPConfig, *, rngs: nnx.Rngs):
        self.config = config
        self.names = tuple("mlp" if i % 2 == 0 else "embed" for i in range(len(config.widths)))
        sizes, names = (config.inputs, *config.widths), (None, *self.names)
        self.hidden = nnx.List(
            Dense((inputs,), (units,), dims, rngs.params(), bias=True, scale=math.sqrt(2))
            for (inputs, units), dims in zip(pairwise(sizes), pairwise(names), strict=True)
        )
        outputs = (config.num_outputs,)
        self.head = Dense((sizes[-1],), outputs, (names[-1], None), rngs.params(), bias=True)

    def __call__(self, x: jax.Array) -> jax.Array:
        """Maps floats [batch, inputs] to float32 [batch, num_outputs].

        Raises:
          ValueError: ``x`` has the wrong shape, or is not a float array.
        """
        check_floats("x", x, "batch", self.config.inputs)
        x = constrain(x.astype(jnp.float32), "batch", None)
        for layer, name in zip(self.hidden, self.names, strict=True):
            x = constrain(jax.nn.relu(layer(x)), "batch", name)
        return constrain(self.head(x), "batch", None)
