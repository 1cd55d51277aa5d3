"""Adapters in PEFT's format give the logits that PEFT gives, in both directions, or are refused.

The comparisons with PEFT itself are skipped without it; ``make test-peers`` runs them.
"""

import json

import jax
import numpy as np
import pytest
from flax import nnx

from jdml.models import add_lora, load_adapters, load_pretrained, merge_lora, save_adapters
from jdml.sharding import make_mesh, presets
from tests.models.pretrained.comparing import logits_of
from tests.models.pretrained.reference import HERE, TOKENS, weights, write_file, write_folder
from tests.models.random_adapters import randomised

CASES = json.loads(HERE.read_text())
RULES = presets.fsdp_tensor(data=None).for_activations(batch=None)


def mesh():
    return make_mesh({"fsdp": 2, "model": 2}, devices=jax.devices()[:4])


def base(folder, family):
    folder.mkdir()
    return load_pretrained(write_folder(folder, CASES[family]), mesh(), RULES)


def write_adapters(folder, shapes, **config):
    """Writes tensors of these shapes as PEFT does, and returns them."""
    config = {"peft_type": "LORA", "r": 2, "lora_alpha": 6, "bias": "none", **config}
    (folder / "adapter_config.json").write_text(json.dumps(config))
    tensors = {name: weights(name, shape) for name, shape in shapes.items()}
    named = {f"base_model.model.{name}.weight": value for name, value in tensors.items()}
    write_file(folder / "adapter_model.safetensors", named)
    return tensors


def pair(module, inputs, outputs, rank=2):
    return {f"{module}.lora_A": (rank, inputs), f"{module}.lora_B": (outputs, rank)}


def change(layer):
    """``scale · a @ b`` of each block, as PyTorch's [out, in]."""
    a, b = np.asarray(layer.lora.a[...]), np.asarray(layer.lora.b[...])
    return layer.lora.scale * (a @ b.reshape(*b.shape[:2], -1)).swapaxes(1, 2)


@pytest.fixture(scope="module")
def tied(tmp_path_factory):
    return base(tmp_path_factory.mktemp("tied") / "base", "smollm2")


@pytest.mark.parametrize(
    ("config", "shapes", "message"),
    [
        ({"init_lora_weights": "pissa_niter_4"}, {}, "init_lora_weights='pissa_niter_4'.*convert"),
        ({"init_lora_weights": "olora"}, {}, "init_lora_weights='olora'.*changed base model"),
        ({"alora_invocation_tokens": [3]}, {}, r"alora_invocation_tokens=\[3\] is not supported"),
        ({"a_later_option": True}, {}, "a_later_option=True is not supported"),
        ({"r": "2"}, {}, "expected a positive integer r"),
        ({}, {"model.norm": (16,)}, "model.norm.weight is unexpected"),
        ({}, {"lm_head": (41, 16)}, r"lm_head.weight has shape \(41, 16\).*resized vocabulary"),
        ({}, {"lm_head.lora_A": (2, 16)}, "lm_head.lora_B.weight is missing"),
    ],
)
def test_what_would_give_other_logits_is_refused(config, shapes, message, tied, tmp_path):
    write_adapters(tmp_path, pair("model.layers.0.mlp.up_proj", 16, 20) | shapes, **config)
    with pytest.raises(ValueError, match=message):
        load_adapters(tied, tmp_path)


def test_ranks_and_scales_may_differ_between_blocks(tied, tmp_path):
    names = [f"model.layers.{n}.mlp.up_proj" for n in range(2)]
    shapes = pair(names[0], 16, 20) | pair(names[1], 16, 20, rank=4)
    patterns = {"rank_pattern": {r"1\.mlp\.up_proj": 4}, "alpha_pattern": {"0.mlp.up_proj": 1}}
    given = write_adapters(tmp_path, shapes, use_rslora=True, **patterns)
    got = change(load_adapters(tied, tmp_path).layers.mlp.up)
    for own, name, scale in zip(got, names, (1 / 2**0.5, 6 / 4**0.5), strict=True):
        wanted = scale * given[f"{name}.lora_B"] @ given[f"{name}.lora_A"]
        np.testing.assert_allclose(own, wanted, atol=1e-6)


@pytest.mark.slow
def test_a_saved_head_unties_the_model_and_is_saved_again(tied, tmp_path):
    shapes = pair("model.layers.1.mlp.up_proj", 16, 20) | {"lm_head": (40, 16)}
    given = write_adapters(tmp_path, shapes, modules_to_save=["lm_head"])
    save_adapters(load_adapters(tied, tmp_path), tmp_path)
    model = load_adapters(tied, tmp_path)
    np.testing.assert_array_equal(model.head.kernel[...], given["lm_head"].T)
    np.testing.assert_array_equal(model.embed.embedding[...], tied.embed.embedding[...])
    assert not change(model.layers.mlp.up)[0].any()
    assert (tied.head, model.config.tie_embeddings) == (None, False)


@pytest.mark.slow
def test_queries_keys_and_values_of_gpt2_are_one_layer(tmp_path):
    model = base(tmp_path / "base", "gpt2")
    names = [f"transformer.h.{n}.attn.c_attn" for n in range(2)]
    given = write_adapters(tmp_path, pair(names[0], 16, 48) | pair(names[1], 16, 48))
    adapted = load_adapters(model, tmp_path)
    attention = adapted.layers.attention
    got = np.concatenate([change(x)[1] for x in (attention.query, attention.key, attention.value)])
    wanted = 3 * given[f"{names[1]}.lora_B"] @ given[f"{names[1]}.lora_A"]
    np.testing.assert_allclose(got, wanted, atol=1e-6)

    del attention.key.lora  # separate adapters of queries and values come back as they were
    attention.key.__class__ = type(model.layers.attention.key)
    save_adapters(randomised(adapted), tmp_path)
    again = load_adapters(model, tmp_path)
    assert all(jax.tree.leaves(jax.tree.map(np.array_equal, nnx.state(adapted), nnx.state(again))))


def test_adapters_of_fused_layers_need_no_rank_or_scale_of_their_own(tmp_path):
    """llama.cpp divides ``lora_alpha`` by the rank of each tensor; other programs by ``r``."""
    model = base(tmp_path / "base", "phi3-long")
    modules = {"self_attn.qkv_proj": (32, 64, 6), "self_attn.o_proj": (32, 32, 2)}
    names = {f"model.layers.{n}.{name}": x for name, x in modules.items() for n in range(2)}
    shapes = {k: x for name, sizes in names.items() for k, x in pair(name, *sizes).items()}
    given = write_adapters(tmp_path, shapes, rank_pattern={"qkv_proj": 6})
    save_adapters(load_adapters(model, tmp_path), tmp_path)
    config = json.loads((tmp_path / "adapter_config.json").read_text())
    saved = pytest.importorskip("safetensors.numpy").load_file(
        tmp_path / "adapter_model.safetensors"
    )
    for name, (_, _, rank) in names.items():
        a, b = (saved[f"base_model.model.{name}.lora_{x}.weight"] for x in "AB")
        assert len(a) == config["r"]
        wanted = 6 / rank * given[f"{name}.lora_B"] @ given[f"{name}.lora_A"]
        np.testing.assert_allclose(config["lora_alpha"] / len(a) * b @ a, wanted, atol=1e-6)
    assert load_adapters(model, tmp_path).layers.attention.out.lora.a.shape[-1] == 2


def write_gemma_that_sees(folder):
    case = CASES["gemma3"]
    tensors = {f"language_model.{name}": weights(name, x) for name, x in case["tensors"].items()}
    write_file(folder / "model.safetensors", tensors)
    vision = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1}
    vision |= {"num_attention_heads": 2, "image_size": 28, "patch_size": 14}
    raw = {"model_type": "gemma3", "text_config": case["config"], "vision_config": vision}
    (folder / "config.json").write_text(json.dumps(raw | {"mm_tokens_per_image": 4}))
    return folder


@pytest.mark.quick("language_model.model")
@pytest.mark.parametrize("prefix", ["model.language_model", "language_model.model", "model"])
def test_adapters_of_a_decoder_within_a_model_that_sees(prefix, tmp_path):
    model = load_pretrained(write_gemma_that_sees(tmp_path), mesh(), RULES)
    shapes = pair(f"{prefix}.layers.0.mlp.up_proj", 16, 20) | pair("model.vision_tower.fc1", 8, 8)
    write_adapters(tmp_path, shapes)
    with pytest.warns(UserWarning, match="2 tensors .* belong to a vision"):
        save_adapters(load_adapters(model, tmp_path), tmp_path)
    saved = (tmp_path / "adapter_model.safetensors").read_bytes()
    assert b"base_model.model.model.language_model.layers.0.mlp.up_proj.lora_A" in saved


@pytest.mark.slow
@pytest.mark.peers
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(
    ("family", "options"),
    [
        (
            "llama",
            {"target_modules": ["q_proj", "o_proj", "lm_head"], "rank_pattern": {"o_proj": 3}},
        ),
        ("llama", {"modules_to_save": ["lm_head", "embed_tokens"], "layers_to_transform": [1]}),
        ("smollm2", {"target_modules": ["v_proj", "lm_head"], "use_rslora": True}),
        ("smollm2", {"modules_to_save": ["embed_tokens"]}),
        ("gpt2", {"target_modules": "all-linear"}),
        ("gemma that sees", {"target_modules": ["q_proj", "down_proj"]}),
    ],
)
def test_equals_peft_in_both_directions(family, options, tmp_path):
    peft, torch = pytest.importorskip("peft"), pytest.importorskip("torch")
    from transformers import AutoModelForCausalLM

    def theirs(folder):
        model = peft.PeftModel.from_pretrained(
            AutoModelForCausalLM.from_pretrained(tmp_path), folder
        )
        with torch.no_grad():
            return model.eval()(input_ids=torch.tensor(TOKENS)).logits.numpy()

    def assert_equal(model, wanted):
        got = logits_of(model, mesh(), RULES)
        np.testing.assert_allclose(got, wanted, rtol=0, atol=1e-5 * np.abs(wanted).max())

    write_folder(tmp_path, CASES[family]) if family in CASES else write_gemma_that_sees(tmp_path)
    config = peft.LoraConfig(r=2, task_type="CAUSAL_LM", **options)
    tuned = peft.get_peft_model(AutoModelForCausalLM.from_pretrained(tmp_path), config)
    for name, value in tuned.named_parameters():
        if value.requires_grad:
            value.data = torch.tensor(0.3 * weights(name, tuple(value.shape)))
    tuned.save_pretrained(tmp_path / "theirs")
    wanted = theirs(tmp_path / "theirs")
    model = load_pretrained(tmp_path, mesh(), RULES)
    loaded = load_adapters(model, tmp_path / "theirs")
    assert_equal(loaded, wanted)
    assert_equal(merge_lora(loaded), wanted)
    save_adapters(loaded, tmp_path / "again")
    assert_equal(loaded, theirs(tmp_path / "again"))

    ours = randomised(add_lora(model, 2, targets=""))
    save_adapters(ours, tmp_path / "ours")
    assert_equal(ours, theirs(tmp_path / "ours"))


@pytest.mark.peers
@pytest.mark.slow
@pytest.mark.parametrize("family", ["smollm2", "phi3-long"])
def test_trained_tokens_give_the_logits_of_peft_in_both_directions(family, tmp_path):
    peft, torch, transformers = map(pytest.importorskip, ("peft", "torch", "transformers"))
    model = base(tmp_path / "base", family)
    ours = randomised(add_lora(model, 2, targets="down", tokens=np.unique(TOKENS)[:2].tolist()))
    for layer in filter(None, (ours.embed, ours.head)):
        layer.lora.rows[...] *= -2
    save_adapters(ours, tmp_path / "ours")
    theirs = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "base", dtype="float32")
    theirs = peft.PeftModel.from_pretrained(theirs, tmp_path / "ours")
    expected = theirs(torch.tensor(np.asarray(TOKENS))).logits.detach().numpy()
    theirs.save_pretrained(tmp_path / "theirs")
    for own in (ours, merge_lora(ours), load_adapters(model, tmp_path / "theirs")):
        np.testing.assert_allclose(
            logits_of(own, mesh(), RULES), expected, atol=1e-5 * np.abs(expected).max()
        )
