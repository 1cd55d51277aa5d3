"""The head computes only positions that count, and the loss does not change."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

from jdml.models import Transformer, TransformerConfig, training_loss
from jdml.sharding import no_mesh


@pytest.mark.slow
def test_the_loss_of_some_places_is_that_of_a_mask():
    config = TransformerConfig(
        vocab_size=11, num_layers=1, embed_dim=8, num_heads=1, num_kv_heads=1, head_dim=8, mlp_dim=8
    )
    ids = np.arange(14).reshape(2, 7) % 11
    places = np.array([[1, 4], [5, 0]])
    mask = np.zeros((2, 6))
    mask[[0, 0, 1], [1, 4, 5]] = 1  # the last place is padding
    with no_mesh():
        targets = np.take_along_axis(ids[:, 1:], places, axis=1)

        @jax.jit
        def losses():
            model, weights = Transformer(config, rngs=nnx.Rngs(0)), jnp.array([[1, 1], [1, 0]])
            whole, _ = training_loss(model, ids[:, :-1], ids[:, 1:], mask)
            some, _ = training_loss(model, ids[:, :-1], targets, weights, places=places)
            return whole, some

        np.testing.assert_allclose(*losses(), rtol=1e-6)
