"""LoRA adapters: equal to changed weights, sharded like these, and compatible with PEFT's files."""

import functools
import json

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

from jdml.models import (
    Transformer,
    TransformerConfig,
    add_lora,
    load_adapters,
    merge_lora,
    save_adapters,
    save_pretrained,
)
from jdml.sharding import make_mesh, no_mesh, presets, shard, specs, use_rules
from tests.models.random_adapters import randomised
from tests.support.random_weights import with_random_weights

CONFIG = TransformerConfig(
    vocab_size=24, num_layers=2, embed_dim=16, num_heads=4, num_kv_heads=2, head_dim=6, mlp_dim=20
)


@pytest.fixture(scope="module")
def model():
    mesh = make_mesh({"fsdp": 2, "model": 2}, devices=jax.devices()[:4])
    graphdef, state = with_random_weights(lambda: Transformer(CONFIG, rngs=nnx.Rngs(0)))
    layout = specs(state, mesh, presets.fsdp_tensor(data=None))
    return nnx.merge(graphdef, shard(state, mesh, layout))


@functools.partial(jax.jit, static_argnums=0)
def forward(graphdef, params, tokens):
    return nnx.merge(graphdef, params)(tokens)


def logits(model, tokens=((3, 7, 1, 20, 5),)):
    mesh = model.embed.embedding.get_value().sharding.mesh
    with use_rules(mesh, presets.fsdp_tensor(data=None).for_activations(batch=None)):
        return forward(*nnx.split(model), np.array(tokens))


@pytest.mark.slow
def test_an_adapter_is_a_change_of_the_weights(model):
    adapted = add_lora(model, rank=3)
    query = adapted.layers.attention.query.lora
    assert query.a.shape == (2, 16, 3)
    assert query.b.shape == (2, 3, 4, 6)
    assert query.a.get_value().sharding.spec == jax.P(None, "fsdp", None)
    assert query.b.get_value().sharding.spec == jax.P(None, None, "model", None)
    before = logits(model)
    np.testing.assert_allclose(logits(adapted), before, atol=1e-6)

    changed = logits(randomised(adapted))
    assert np.abs(changed - before).max() > 0.1
    merged = merge_lora(adapted)
    np.testing.assert_allclose(logits(merged), changed, atol=2e-5)
    assert jax.tree.structure(nnx.state(merged)) == jax.tree.structure(nnx.state(model))
    np.testing.assert_allclose(logits(model), before, atol=0)  # the original model is unchanged


@pytest.mark.slow
def test_an_adapter_on_the_head_acts_and_is_trained(model):
    adapted = randomised(add_lora(model, rank=2, targets="head"))
    assert np.abs(logits(adapted) - logits(model)).max() > 0.1
    np.testing.assert_allclose(logits(adapted), logits(merge_lora(adapted)), atol=2e-5)
    # The gradient of the sum of all elements of W + 2 a b, with respect to b.
    slopes = nnx.jit(nnx.grad(lambda model: model.stored_head()[0].sum()))(adapted)
    wanted = 2 * np.asarray(adapted.head.lora.a[...]).sum(axis=0)
    np.testing.assert_allclose(np.asarray(slopes["head"]["lora"]["b"][...])[:, 0], wanted, 1e-5)

    tied = TransformerConfig(tie_embeddings=True)
    with pytest.warns(UserWarning, match="the head, which gets no adapter because it is tied"):
        nnx.eval_shape(lambda: add_lora(Transformer(tied, rngs=nnx.Rngs(0)), targets="head|query"))


def test_goes_to_peft_and_back(model, tmp_path):
    adapted = randomised(add_lora(model, rank=2, alpha=3.0, targets="attention/(query|out)"))
    save_adapters(adapted, tmp_path)
    config = json.loads((tmp_path / "adapter_config.json").read_text())
    assert config["target_modules"] == ["self_attn.o_proj", "self_attn.q_proj"]
    assert (config["r"], config["lora_alpha"]) == (2, 3.0)
    again = load_adapters(model, tmp_path)
    same = jax.tree.map(np.array_equal, nnx.state(adapted), nnx.state(again))
    assert all(jax.tree.leaves(same))
    assert again.layers.attention.query.lora.scale == 1.5

    (tmp_path / "adapter_config.json").write_text(json.dumps(config | {"use_dora": True}))
    with pytest.raises(ValueError, match=r"adapter_config.json: use_dora=True is not supported"):
        load_adapters(model, tmp_path)
    with pytest.raises(ValueError, match="merge_lora"):
        save_pretrained(adapted, tmp_path / "whole")


@pytest.mark.slow
def test_written_out_layers_and_gradients_of_adapters_alone():
    with no_mesh():
        models = [
            randomised(add_lora(Transformer(c, rngs=nnx.Rngs(0)), rank=2))
            for c in (CONFIG, TransformerConfig(**{**vars(CONFIG), "unroll": True}))
        ]
        tokens = jnp.array([[3, 7, 1, 20, 5]])
        scanned, unrolled = (jax.jit(lambda m=m: m(tokens))() for m in models)
    np.testing.assert_allclose(scanned, unrolled, atol=1e-5)


@pytest.mark.slow
def test_each_adapter_has_the_draw_of_its_own_key():
    """Islands compare their first weights, also with those of an earlier release."""
    linear = [nnx.Linear(inputs, 2, rngs=nnx.Rngs(0)) for inputs in (5, 7)]
    model = add_lora(nnx.Sequential(*linear), 2, key=3)
    for layer, key in zip(model.layers, jax.random.split(jax.random.key(3)), strict=True):
        bound = layer.in_features**-0.5
        wanted = jax.random.uniform(key, layer.lora.a.shape, "float32", -bound, bound)
        np.testing.assert_array_equal(layer.lora.a[...], wanted)
