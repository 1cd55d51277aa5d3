"""A mixture with a large vocabulary under the commands' rules, also in the forms for GPUs."""

import functools
import types

import jax
import numpy as np
import pytest
from flax import nnx

from jdml.models import Transformer, TransformerConfig, training_loss
from jdml.plan import Layout
from jdml.plan.decoder.sharding import make_decoder_rules
from jdml.sharding import leaves_with_paths, make_mesh, no_mesh, shard, specs, use_rules
from tests.support.random_weights import with_random_weights
from tests.support.sharded import assert_split

LAYOUT, VOCAB = Layout(fsdp=2, expert=2), 4100
TOKENS = np.random.default_rng(0).integers(0, VOCAB, (4, 257), np.int32)
CONFIG = TransformerConfig(
    vocab_size=VOCAB, num_layers=1, embed_dim=16, mlp_dim=8, head_dim=4, max_seq_len=256,
    attention="full", num_experts=2, capacity_factor=1.0,
)  # fmt: skip
GPU = types.SimpleNamespace(platform="gpu", device_memory_bytes_limit=2**30)


def gradient(graphdef, params):
    def loss(params):
        return training_loss(nnx.merge(graphdef, params), TOKENS[:, :-1], TOKENS[:, 1:])[0]

    return jax.jit(jax.grad(loss))(params)


@functools.cache
def on_one_device():
    with no_mesh():
        graphdef, params = with_random_weights(lambda: Transformer(CONFIG, rngs=nnx.Rngs(0)))
        return graphdef, params, gradient(graphdef, params)


@pytest.mark.slow
@pytest.mark.parametrize("as_on_gpus", [False, True])
def test_the_gradient_is_that_of_one_device(as_on_gpus, monkeypatch):
    graphdef, params, wanted = on_one_device()
    if as_on_gpus:  # the whole head, and norms whose gradients are summed in groups
        monkeypatch.setattr("jdml.sharding.platforms._find_device", lambda mesh: GPU)
        monkeypatch.delattr("jdml.models.loss.sharded_head_losses")  # its use would raise
    mesh, rules = (
        make_mesh(LAYOUT.sizes, devices=jax.devices()[:4]),
        make_decoder_rules(CONFIG, LAYOUT),
    )
    with use_rules(mesh, rules):
        found = gradient(graphdef, shard(params, mesh, specs(params, mesh, rules)))
    assert_split(found, "fsdp", "expert")
    for (path, x), y in zip(leaves_with_paths(found), jax.tree.leaves(wanted), strict=True):
        # Sums over 1,024 tokens in another order.
        np.testing.assert_allclose(x, y, atol=1e-4 * np.abs(y).max(), err_msg=path)
