"""What is particular to Qwen3.5; ``test_families`` and ``test_whole`` have the rest."""

import dataclasses
import json

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx
from safetensors.numpy import save_file

from jdml.models import (
    add_lora,
    load_adapters,
    load_pretrained,
    qwen3_5,
    save_adapters,
    save_pretrained,
)
from jdml.models.adapters.lora import adapted_layers
from jdml.models.pretrained.from_hf_config import read_config
from jdml.models.transformer.variants import DeltaLayers
from jdml.plan import Algorithm, Layout, parse_topology
from jdml.plan.decoder.layouts import find_rejection_reason
from jdml.plan.decoder.prediction import predict_step
from jdml.plan.decoder.sharding import abstract_model
from jdml.plan.decoder.step import ChipStep
from jdml.sharding import use_rules
from jdml.train import decay_mask, muon_dimensions
from tests.models.pretrained.comparing import CASES, RULES, assert_close, devices, tensors
from tests.models.pretrained.reference import weights, write_folder
from tests.models.random_adapters import randomised
from tests.support.named_leaves import named

DENSE, MIXTURE = CASES["qwen3.5"], CASES["qwen3.5-moe"]


@pytest.mark.slow
def test_the_published_form_is_read_and_saved_with_the_same_bits(tmp_path):
    """It has other parts, one tensor for all experts, and two tensors of a layer in float32."""
    values = {name: weights(name, shape) for name, shape in MIXTURE["tensors"].items()}
    for experts in (f"model.layers.{layer}.mlp.experts." for layer in range(2)):
        gate, up, down = (
            np.stack([values.pop(f"{experts}{n}.{kernel}_proj.weight") for n in range(5)])
            for kernel in ("gate", "up", "down")
        )
        values[f"{experts}gate_up_proj"] = np.concatenate([gate, up], axis=1)
        values[f"{experts}down_proj"] = down
    values = {name.replace("model.", "model.language_model."): x for name, x in values.items()}
    values |= {"model.visual.pos_embed.weight": up[0], "mtp.fc.weight": up[0]}
    wide = ("A_log", "linear_attn.norm.weight")
    dtypes = {name: np.float32 if name.endswith(wide) else jnp.bfloat16 for name in values}
    stored = {name: np.ascontiguousarray(x, dtypes[name]) for name, x in values.items()}
    save_file(stored, tmp_path / "model.safetensors", {"format": "pt"})
    text = MIXTURE["config"] | {"attn_output_gate": True, "mtp_num_hidden_layers": 1}
    config = {"model_type": "qwen3_5_moe", "text_config": text, "vision_config": {"depth": 1}}
    (tmp_path / "config.json").write_text(json.dumps(config))

    with pytest.warns(UserWarning, match="without mtp, visual"):
        model = load_pretrained(tmp_path, devices(), RULES)
    found = np.asarray(model.layers.linear.mlp.up[...])[0]
    np.testing.assert_array_equal(found, up.astype(jnp.bfloat16).astype(np.float32).mT)
    save_pretrained(model, tmp_path / "out")
    before, after = (
        tensors((folder / "model.safetensors").read_bytes())
        for folder in (tmp_path, tmp_path / "out")
    )
    assert after == before


def test_missing_fields_give_the_model_of_9_billion():
    text = {"rope_theta": 1e7, "max_position_embeddings": 262_144}
    config = read_config({"model_type": "qwen3_5", "text_config": text}, "config.json")[1]
    assert config == qwen3_5(dtype="float32")
    assert config.num_params == 8_953_803_264


@pytest.mark.parametrize(
    "field",
    [
        {"attn_output_gate": False},
        {"output_gate_type": "sigmoid"},
        {"layer_types": ["sliding_attention"] * 2},
        {"layer_types": ["linear_attention"]},
        {"layer_types": None, "full_attention_interval": 0},
        {"shared_expert_intermediate_size": 7},
    ],
)
def test_fields_that_would_change_the_result_are_refused(field):
    with pytest.raises(ValueError, match=list(field)[-1]):
        read_config(MIXTURE["config"] | field, "config.json")


def test_default_adapters_cover_the_projections_and_optimisers_know_the_kinds():
    model = nnx.merge(*abstract_model(read_config(DENSE["config"], "config.json")[1]))
    model = nnx.eval_shape(lambda model: add_lora(model, 2), model)
    own = "layers/linear/delta/"
    adapted = {path.removeprefix(own) for path, _ in adapted_layers(model) if own in path}
    assert adapted == {"query", "key", "value", "output_gate", "strength", "decay", "out"}

    params = nnx.to_pure_dict(nnx.state(model))
    decays, dims = named(decay_mask(params)), named(muon_dimensions(params))
    for path in (path for path in decays if own in path):
        is_matrix = path.endswith("kernel") or "/lora/" in path
        assert decays[path] == is_matrix == (dims[path] is not None), path
    assert dims[f"{own}output_gate/kernel"] == dims[f"{own}key/kernel"] == ((-3,), (-2, -1))
    assert dims[f"{own}out/kernel"] == ((-3, -2), (-1,))


def test_the_planner_divides_heads_but_no_sequence():
    config, chips = qwen3_5(remat="full"), parse_topology("h100:4")
    few_heads = dataclasses.replace(config, delta=DeltaLayers(key_heads=2))
    assert "delta.key_heads" in find_rejection_reason(Layout(model=4), few_heads, chips, 4, 2048)
    assert "whole sequences" in find_rejection_reason(Layout(seq=4), config, chips, 4, 2048)
    flops = [
        predict_step(ChipStep(own, chips, Layout(model=4), 1, 2**18, Algorithm("exact"))).flops
        for own in (config, dataclasses.replace(config, delta=None))
    ]
    assert 0.25 < flops[0] / flops[1] < 0.4  # scores dominate, and a quarter of the layers has them


@pytest.mark.slow
def test_rules_that_divide_the_sequence_are_refused(tmp_path):
    mesh, rules = devices(seq=2), RULES.replace(seq="seq")
    model = load_pretrained(write_folder(tmp_path, DENSE), mesh, rules)
    with use_rules(mesh, rules), pytest.raises(ValueError, match="unsharded sequences"):
        jax.eval_shape(model, jnp.zeros((1, 8), jnp.int32))


@pytest.mark.slow
@pytest.mark.peers
@pytest.mark.filterwarnings("ignore")
def test_adapters_fit_the_model_with_its_vision_part(tmp_path):
    """Also holds two periods of layers and three chunks of positions to ``transformers``."""
    peft, torch = pytest.importorskip("peft"), pytest.importorskip("torch")
    from transformers import Qwen3_5Config, Qwen3_5ForConditionalGeneration

    kinds = ["linear_attention", "linear_attention", "full_attention"] * 2
    text = DENSE["config"] | {"num_hidden_layers": 6, "layer_types": kinds}
    text["max_position_embeddings"] = 150
    vision = {"depth": 1, "hidden_size": 8, "intermediate_size": 8, "num_heads": 1}
    config = Qwen3_5Config(text_config=text, vision_config=vision | {"out_hidden_size": 16})
    torch.manual_seed(0)
    whole = Qwen3_5ForConditionalGeneration(config)
    for name, value in whole.named_parameters():  # slow decays, so that states outlast a chunk
        drawn = 0.3 * weights(name, tuple(value.shape)) - 3 * name.endswith("A_log")
        value.data = torch.tensor(drawn)
    whole.save_pretrained(tmp_path / "base")
    tokens, mesh = np.random.default_rng(0).integers(0, 40, (1, 150)), devices()
    base = load_pretrained(tmp_path / "base", mesh, RULES)
    ours = randomised(add_lora(base, 2))
    save_adapters(ours, tmp_path / "ours")
    tuned = peft.PeftModel.from_pretrained(whole, tmp_path / "ours").eval()
    with torch.no_grad(), use_rules(mesh, RULES):
        wanted = tuned(input_ids=torch.tensor(tokens)).logits.numpy()
        assert_close(nnx.jit(lambda model: model(tokens))(ours), wanted)
    tuned.save_pretrained(tmp_path / "theirs")
    again = load_adapters(base, tmp_path / "theirs")
    jax.tree.map(np.testing.assert_array_equal, nnx.state(ours), nnx.state(again))
