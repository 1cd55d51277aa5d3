"""Each model is trained by ``make_step`` on a mesh, and the loss of one small batch decreases."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

from jdml.aggregate import mean_gradients
from jdml.models.loss import token_losses
from jdml.models.residual import ResNet, ResNetConfig
from jdml.models.vision_transformer import VisionTransformer, VisionTransformerConfig
from jdml.sharding import init, make_mesh, presets, specs
from jdml.train import make_step

VIT = VisionTransformerConfig(
    image_size=8, patch_size=4, channels=1, num_layers=2, embed_dim=16, num_heads=2, mlp_dim=32,
    num_classes=4,
)  # fmt: skip
RESNET = ResNetConfig(depths=(1, 1), width=8, channels=1, num_classes=4, num_groups=2)
MODELS = {
    "vit": (VisionTransformer, VIT),
    "resnet, group norm": (ResNet, RESNET),
    "resnet, batch norm": (ResNet, ResNetConfig(**vars(RESNET) | {"norm": "batch"})),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", MODELS)
def test_the_loss_falls(name):
    """Labels are random, so the model must memorize the batch."""
    kind, config = MODELS[name]
    mesh, rules = make_mesh({"data": 2, "fsdp": 2, "model": 2}), presets.fsdp_tensor()
    graphdef, params = nnx.split(init(lambda: kind(config, rngs=nnx.Rngs(0)), mesh, rules))
    draws = np.random.default_rng(0)
    images = draws.normal(size=(16, 8, 8, 1))
    batch = {
        "x": jnp.float32(images),
        "label": jnp.asarray(draws.integers(0, 4, 16)),
    }

    def loss_fn(params, batch, key):
        model = nnx.merge(graphdef, params)
        return jnp.mean(token_losses(model(batch["x"]), batch["label"])), {}

    start, step = make_step(
        loss_fn,
        optax.chain(mean_gradients("data"), optax.adam(1e-2)),
        mesh,
        specs=specs(params, mesh, rules),
        rules=rules,
        batch_axes=("fsdp",),
        loss_per_part="batch norm" in name,  # each worker normalizes its own samples
    )
    state, losses = start(params, 0), []
    for _ in range(25):
        state, metrics = step(state, batch)
        losses.append(float(jax.block_until_ready(metrics["loss"])))
    assert losses[-1] < 0.5 * losses[0], losses
