"""Models of transformers are loaded as the error proposes, fine-tuned, and given back."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import jdml
from tests.weights.tensors import decided, error_of

pytestmark = [pytest.mark.slow, pytest.mark.peers]


class Block(nnx.Module):
    def __init__(self, rngs):
        self.attention = nnx.MultiHeadAttention(2, 16, decode=False, rngs=rngs)
        self.up, self.down = nnx.Linear(16, 32, rngs=rngs), nnx.Linear(32, 16, rngs=rngs)
        self.norm1, self.norm2 = (nnx.LayerNorm(16, epsilon=1e-12, rngs=rngs) for _ in range(2))

    def __call__(self, x):
        x = self.norm1(x + self.attention(x))
        return self.norm2(x + self.down(nnx.gelu(self.up(x), approximate=False)))


class Classifier(nnx.Module):
    def __init__(self):
        rngs = nnx.Rngs(0)
        self.tokens, self.positions, self.types = (nnx.Embed(n, 16, rngs=rngs) for n in (50, 16, 2))
        self.norm = nnx.LayerNorm(16, epsilon=1e-12, rngs=rngs)
        self.blocks = nnx.Sequential(Block(rngs), Block(rngs))
        self.pool, self.head = nnx.Linear(16, 16, rngs=rngs), nnx.Linear(16, 3, rngs=rngs)

    def __call__(self, ids):
        x = self.tokens(ids) + self.positions(jnp.arange(ids.shape[1])) + self.types(0 * ids)
        return self.head(jnp.tanh(self.pool(self.blocks(self.norm(x))[:, 0])))


def loss_fn(model, ids):
    return optax.softmax_cross_entropy_with_integer_labels(model(ids), ids[:, 0] % 3).mean()


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_transformers_computes_the_outputs_of_a_fine_tuned_export(tmp_path):
    torch, transformers = pytest.importorskip("torch"), pytest.importorskip("transformers")
    torch.manual_seed(0)
    original = transformers.BertModel(
        transformers.BertConfig(
            vocab_size=50,
            hidden_size=16,
            num_hidden_layers=2,
            num_attention_heads=2,
            intermediate_size=32,
            max_position_embeddings=16,
        )
    ).eval()
    for weight in original.parameters():  # so that no two norms or biases are equal
        weight.data += 0.3 * torch.randn_like(weight)
    source, out = tmp_path / "source", tmp_path / "out"
    original.save_pretrained(source, max_shard_size="8KB")

    ids = np.random.default_rng(0).integers(50, size=(8, 6))
    answers = {part: f"/{part}/" for part in ("query", "key", "value")}
    answers |= {r"attention\.output\.dense": "/out/", r"attention\.output": "norm1"}
    answers |= {"output": "norm2", "pooler": "pool", "position": "positions"}
    table = decided(error_of(Classifier, source), **answers)
    trainer = jdml.Trainer(Classifier, loss_fn, optax.adam(1e-2), ids, mesh={"fsdp": -1})
    trainer.load(source, **table)
    before = trainer.predict(ids)
    pooled = original(torch.tensor(ids)).pooler_output.detach().numpy()
    # Both compute in float32, and sum in different orders.
    np.testing.assert_allclose(before, trainer.model.head(pooled), atol=1e-5)
    for _ in range(3):
        trainer.step(ids)
    new_names = {"^head/": "classifier.", "kernel": "weight"}
    config = {"id2label": dict(enumerate("abc"))}
    trainer.export(out, like=source, **table, new_names=new_names, config=config)

    load = transformers.AutoModelForSequenceClassification.from_pretrained
    tuned, report = load(out, output_loading_info=True)
    assert not any(report.values())
    logits = tuned(torch.tensor(ids)).logits.detach().numpy()
    np.testing.assert_allclose(logits, trainer.predict(ids), atol=1e-5)
    assert abs(logits - before).max() > 0.1


class DecoderLayer(nnx.Module):
    def __init__(self, rngs):
        self.norm1, self.norm2 = (nnx.LayerNorm(16, epsilon=1e-5, rngs=rngs) for _ in range(2))
        self.attention = nnx.MultiHeadAttention(2, 16, decode=False, rngs=rngs)
        self.up, self.down = nnx.Linear(16, 64, rngs=rngs), nnx.Linear(64, 16, rngs=rngs)

    def __call__(self, x):
        x += self.attention(self.norm1(x), mask=nnx.make_causal_mask(x[..., 0]))
        return x + self.down(nnx.gelu(self.up(self.norm2(x))))


class ScannedDecoder(nnx.Module):
    def __init__(self):
        rngs = nnx.Rngs(0)
        self.tokens, self.positions = (nnx.Embed(n, 16, rngs=rngs) for n in (50, 6))
        keys = jax.random.split(rngs(), 11)
        self.layers = nnx.vmap(lambda key: DecoderLayer(nnx.Rngs(key)))(keys)
        self.norm = nnx.LayerNorm(16, epsilon=1e-5, rngs=rngs)

    def __call__(self, ids):
        x = self.tokens(ids) + self.positions(jnp.arange(ids.shape[1]))
        scan = nnx.scan(lambda x, layer: layer(x), in_axes=(nnx.Carry, 0), out_axes=nnx.Carry)
        return self.tokens.attend(self.norm(scan(x, self.layers)))


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_gpt2_is_loaded_into_scanned_layers_and_exported_with_fused_qkv(tmp_path):
    torch, transformers = pytest.importorskip("torch"), pytest.importorskip("transformers")
    torch.manual_seed(0)
    config = transformers.GPT2Config(vocab_size=50, n_positions=6, n_embd=16, n_layer=11, n_head=2)
    original = transformers.GPT2LMHeadModel(config).eval()
    for weight in original.parameters():  # so that no two norms or biases are equal
        weight.data += 0.1 * torch.randn_like(weight)
    source, out = tmp_path / "source", tmp_path / "out"
    original.save_pretrained(source)

    ids = np.random.default_rng(0).integers(50, size=(8, 6))
    table = decided(error_of(ScannedDecoder, source), c_proj="/out/", ln_1="norm1", ln_2="norm2")
    model = jdml.load(ScannedDecoder, source, **table)
    # Both compute in float32, and sum in different orders.
    np.testing.assert_allclose(model(ids), original(torch.tensor(ids)).logits.detach(), atol=1e-5)
    model = jax.tree.map(lambda weight: 1.1 * weight, model)
    jdml.export(model, out, like=source, **table)
    tuned = transformers.AutoModelForCausalLM.from_pretrained(out)
    np.testing.assert_allclose(model(ids), tuned(torch.tensor(ids)).logits.detach(), atol=1e-5)
