"""Three tiny classifiers of Fashion-MNIST at 14 × 14 pixels, and a network for regression."""

import jax
from flax import linen as nn


class Mlp(nn.Module):
    """Two hidden layers."""

    @nn.compact
    def __call__(self, x: jax.Array) -> jax.Array:
        x = x.reshape(len(x), -1)
        for _ in range(2):
            x = nn.relu(nn.Dense(48)(x))
        return nn.Dense(10)(x)


class Cnn(nn.Module):
    """Two convolutions with a stride of 2."""

    @nn.compact
    def __call__(self, x: jax.Array) -> jax.Array:
        x = x[..., None]
        for features in (8, 16):
            x = nn.relu(nn.Conv(features, (3, 3), strides=2)(x))
        return nn.Dense(10)(x.reshape(len(x), -1))


class Transformer(nn.Module):
    """One layer; each pair of rows is a token."""

    @nn.compact
    def __call__(self, x: jax.Array) -> jax.Array:
        x = nn.Dense(16)(x.reshape(len(x), 7, -1))
        x += self.param("positions", nn.initializers.normal(0.02), x.shape[1:])
        x += nn.MultiHeadDotProductAttention(2)(nn.LayerNorm()(x))
        x += nn.Dense(16)(nn.gelu(nn.Dense(32)(nn.LayerNorm()(x))))
        return nn.Dense(10)(nn.LayerNorm()(x).mean(1))


class Regressor(nn.Module):
    """One hidden layer and one output."""

    width: int

    @nn.compact
    def __call__(self, x: jax.Array) -> jax.Array:
        return nn.Dense(1)(nn.tanh(nn.Dense(self.width)(x)))[:, 0]


NOISE_FREE = "noise-free"
MODELS = {"MLP": Mlp(), "CNN": Cnn(), "transformer": Transformer(), NOISE_FREE: Regressor(32)}
