"""Invalid model folders: each message names the file, the field or the tensor."""

import json
import shutil

import jax
import numpy as np
import pytest
from flax import nnx

from jdml.models import Transformer, TransformerConfig, load_pretrained, save_pretrained
from jdml.models.pretrained.from_hf_config import read_config
from jdml.models.pretrained.load import pretrained_config
from jdml.models.pretrained.to_hf_config import write_config
from jdml.sharding import make_mesh, presets
from tests.models.pretrained.reference import HERE, weights, write_file, write_folder

CASES = json.loads(HERE.read_text())
LONGROPE = {"rope_type": "longrope", "short_factor": [1, 1], "long_factor": [2, 2]}


@pytest.fixture
def load():
    mesh = make_mesh({"data": 1, "model": 1}, devices=jax.devices()[:1])
    return lambda folder, **changes: load_pretrained(folder, mesh, presets.tensor(), **changes)


@pytest.fixture
def folder(tmp_path):
    return write_folder(tmp_path, CASES["llama"])


def split(folder):
    """Divides the model into two files with an index."""
    shapes = CASES["llama"]["tensors"]
    (folder / "model.safetensors").unlink()
    names = list(shapes)
    where = {}
    for n, part in enumerate((names[:9], names[9:])):
        file = f"model-{n + 1}.safetensors"
        write_file(folder / file, {name: weights(name, shapes[name]) for name in part})
        where |= dict.fromkeys(part, file)
    (folder / "model.safetensors.index.json").write_text(json.dumps({"weight_map": where}))


@pytest.mark.parametrize(
    ("field", "value", "message"),
    [
        ("hidden_act", "relu", "hidden_act='relu'.*'silu'"),
        ("rope_scaling", {"rope_type": "dynamic"}, "rope_scaling.rope_type='dynamic'"),
        ("partial_rotary_factor", 0.5, "partial_rotary_factor=0.5"),
        ("quantization_config", {"bits": 4}, ".* unquantized model; --frozen-dtype"),
        ("residual_multiplier", 0.2, "residual_multiplier=0.2.*ignore"),
        ("model_type", "rwkv", "model_type='rwkv'.*llama"),
    ],
)
def test_a_field_that_would_change_the_result_is_refused_by_name(field, value, message):
    raw = CASES["llama"]["config"] | {field: value}
    with pytest.raises(ValueError, match=f"config.json: {message}"):
        read_config(raw, "config.json")


def test_fields_known_to_change_nothing_pass():
    raw = CASES["llama"]["config"] | {"residual_multiplier": 1.0, "use_cache": False}
    assert read_config(raw, "config.json", ignore=("residual_multiplier",))[0] == "llama"
    del raw["vocab_size"]
    with pytest.raises(ValueError, match="the field 'vocab_size' is missing"):
        read_config(raw, "config.json", ignore=("residual_multiplier",))


@pytest.mark.parametrize(
    ("family", "fields"),
    [
        ("gpt2", {"_num_labels": 1}),
        ("smollm3", {"max_window_layers": 28}),
        ("qwen3-moe", {"use_qk_norm": True, "qkv_bias": False}),
        ("gemma2", {"sliding_window_size": 4096}),
        ("mistral", {"num_beams": 1, "length_penalty": 1.0}),
    ],
)
def test_harmless_fields_of_published_models_pass(family, fields):
    raw = CASES[family]["config"]
    assert read_config(raw | fields, "config.json") == read_config(raw, "config.json")


def test_mistral_has_windows_where_its_layer_types_say():
    raw = CASES["mistral"]["config"] | {"layer_types": ["full_attention", "sliding_attention"]}
    family, config = read_config(raw, "config.json")
    assert (config.window, config.has_window) == (5, (False, True))
    assert write_config(config, family)[1]["architectures"] == ["MinistralForCausalLM"]


def test_a_tied_model_keeps_a_head_of_its_own(folder, load):
    raw = CASES["llama"]["config"] | {"tie_word_embeddings": True}
    (folder / "config.json").write_text(json.dumps(raw))
    np.testing.assert_array_equal(
        load(folder).head.kernel[...].T, weights("lm_head.weight", (40, 16))
    )
    assert not pretrained_config(folder).tie_embeddings
    tensors = {name: weights(name, shape) for name, shape in CASES["llama"]["tensors"].items()}
    copied = {"lm_head.weight": tensors["model.embed_tokens.weight"]}
    write_file(folder / "model.safetensors", tensors | copied)
    assert load(folder).head is None


@pytest.mark.parametrize(
    ("family", "header", "length", "message"),
    [
        ("gpt_neox", b'{"mask":{"dtype":"U8","shape":[0],"data_offsets":[0,0]}}', 0, "gpt_neox"),
        ("llama", b"[]", 0, "model.safetensors: .* header is not a JSON object"),
        ("llama", b'{"x":[]}', 0, "model.safetensors: its header gives x no dtype"),
        ("llama", b"{}", 4 * 10**8, "its safetensors header: too large"),
    ],
)
def test_the_real_cause_is_named(family, header, length, message, tmp_path, load):
    (tmp_path / "config.json").write_text(json.dumps({"model_type": family}))
    with (tmp_path / "model.safetensors").open("wb") as file:
        file.write((length or len(header)).to_bytes(8, "little") + header)
        file.truncate(8 + (length or len(header)))
    with pytest.raises(ValueError, match=message):
        load(tmp_path)


def test_a_file_that_is_missing_cut_or_something_else(folder, load):
    file = folder / "model.safetensors"
    whole = file.read_bytes()
    file.write_bytes(whole[:-7])
    with pytest.raises(ValueError, match=r"model.safetensors: the file is incomplete: .* of the "):
        load(folder)
    file.write_bytes(whole.replace(b"[40, 16]", b"[41, 16]"))
    with pytest.raises(ValueError, match=r"header gives .* 2,560 bytes, .* match F32 \[41, 16\]"):
        load(folder)
    file.write_bytes(b"not a checkpoint, much less one with a header")
    with pytest.raises(ValueError, match=r"model.safetensors: not a safetensors file, .*45 bytes"):
        load(folder)
    file.rename(folder / "pytorch_model.bin")
    with pytest.raises(ValueError, match=r"neither model.safetensors nor .*pytorch_model.bin"):
        load(folder)
    (folder / "config.json").write_text("{'model_type': 'llama'}")
    with pytest.raises(ValueError, match=r"config.json: not valid JSON"):
        load(folder)
    with pytest.raises(ValueError, match="no such folder"):
        load(folder / "elsewhere")


def test_an_index_names_files_that_are_there(folder, load):
    split(folder)
    model = load(folder)
    wanted = weights("model.norm.weight", (16,))
    np.testing.assert_array_equal(model.norm.scale[...], wanted)
    (folder / "model-2.safetensors").unlink()
    with pytest.raises(ValueError, match=r"index.json: it names model-2.safetensors, which is not"):
        load(folder)
    outside = {"weight_map": {"lm_head.weight": "../model-1.safetensors"}}
    (folder / "model.safetensors.index.json").write_text(json.dumps(outside))
    with pytest.raises(ValueError, match="not the name of a file in this folder"):
        load(folder)


def test_tensors_fit_the_configuration(folder, load):
    with pytest.raises(ValueError, match=r"embed_tokens.weight has shape \(40, 16\).*\(41, 16\)"):
        load(folder, vocab_size=41)
    with pytest.raises(ValueError, match=r"needs model.layers.2.*, but no file contains it"):
        load(folder, num_layers=3)
    with pytest.raises(ValueError, match=r"contain model.layers.1.* and \d+ more.*does not match"):
        load(folder, num_layers=1)
    with pytest.raises(ValueError, match="depth: not a field of TransformerConfig"):
        load(folder, depth=3)


def test_a_decoder_that_no_family_has_is_not_written(tmp_path):
    config = TransformerConfig(mlp="gelu")
    with pytest.raises(
        ValueError, match=r"no model family of transformers supports.*lacks mlp='gelu'"
    ):
        write_config(config)
    assert write_config(TransformerConfig(window=7))[0] == "mistral"
    assert write_config(TransformerConfig(), "mistral")[0] == "mistral"
    model = nnx.eval_shape(lambda: Transformer(config, rngs=nnx.Rngs(0)))
    (tmp_path / "file").touch()
    with pytest.raises(ValueError, match="file is a file"):
        save_pretrained(model, tmp_path / "file")
    with pytest.raises(ValueError, match="dtype must be one of"):
        save_pretrained(model, tmp_path, dtype="int8")


@pytest.mark.slow
def test_what_came_as_bfloat16_goes_as_bfloat16_in_files_of_a_given_size(folder, load, tmp_path):
    """The folder is replaced, with the tokenizer's files. A trained parameter needs float32."""
    (folder / "tokenizer.json").write_text("{}")
    save_pretrained(load(folder), tmp_path / "half", dtype="bfloat16")
    shutil.rmtree(tmp_path / "again", ignore_errors=True)
    model = load(tmp_path / "half")
    save_pretrained(model, tmp_path / "again", max_file_bytes=3000)
    files = sorted((tmp_path / "again").glob("*.safetensors"))
    assert len(files) > 2
    assert all(file.stat().st_size < 6000 for file in files)
    assert (tmp_path / "again" / "tokenizer.json").exists()
    assert json.loads((tmp_path / "again" / "config.json").read_text())["dtype"] == "bfloat16"
    same = jax.tree.map(np.array_equal, nnx.state(model), nnx.state(load(tmp_path / "again")))
    assert all(jax.tree.leaves(same))

    model.norm.scale[...] = model.norm.scale[...] + 1e-6
    save_pretrained(model, tmp_path / "again")
    assert [x.name for x in (tmp_path / "again").glob("model*")] == ["model.safetensors"]
    assert json.loads((tmp_path / "again" / "config.json").read_text())["dtype"] == "float32"


@pytest.mark.parametrize(
    ("case", "whole", "before", "others"),
    [
        ("gemma3", "gemma3", "language_model.model.", "vision_tower"),
        ("gemma4", "gemma4", "model.language_model.", "audio_tower, embed_audio"),
    ],
)
def test_the_text_part_of_a_larger_model_is_read_alone(case, whole, before, others, tmp_path, load):
    config, shapes = CASES[case]["config"], CASES[case]["tensors"]
    tensors = {x.replace("model.", before, 1): weights(x, shape) for x, shape in shapes.items()}
    tensors |= {f"model.{name}.weight": np.ones(2, "f4") for name in others.split(", ")}
    if case == "gemma4":  # published files have keys also for layers that use those of another
        tensors[f"{before}layers.7.self_attn.k_proj.weight"] = np.ones(2, "f4")
    write_file(tmp_path / "model.safetensors", tensors)
    raw = {"model_type": whole, "text_config": config, "vision_config": {"depth": 2}}
    (tmp_path / "config.json").write_text(json.dumps(raw))
    with pytest.warns(UserWarning, match=f"without {others}"):
        model = load(tmp_path)
    assert model.origin.family == config["model_type"]
    np.testing.assert_array_equal(model.norm.scale[...], weights("model.norm.weight", (16,)))
    with pytest.raises(ValueError, match="quantization_config"):
        read_config(raw | {"quantization_config": {"bits": 4}}, "config.json")


@pytest.mark.parametrize(
    ("case", "fields", "named"),
    [
        ("gemma4", {"use_bidirectional_attention": "all"}, "use_bidirectional_attention"),
        ("gemma4", {"vocab_size_per_layer_input": 30}, "vocab_size_per_layer_input"),
        ("gemma4", {"per_layer_config": {"1": {"head_dim": 8}}}, "per_layer_config"),
        ("gemma4", {"per_layer_config": {"7": {"sliding_window": 8}}}, "per_layer_config"),
        ("gemma4", {"num_kv_shared_layers": 7}, "shared_keys"),
        ("gemma4-unified", {"enable_moe_block": True}, "enable_moe_block"),
        ("phi3-long", {"partial_rotary_factor": 1.0, "rope_parameters": LONGROPE}, "2 factors"),
        ("phi3-long", {"lm_head_bias": True}, "lm_head_bias"),
        ("llama", {"rope_scaling": {"rope_type": "linear"}}, "rope_scaling.factor"),
        ("llama", {"rope_scaling": {"rope_type": "yarn", "llama_4_scaling_beta": 1}}, "llama_4"),
    ],
)
def test_what_a_family_does_not_support_is_named(case, fields, named):
    with pytest.raises(ValueError, match=named):
        read_config(CASES[case]["config"] | fields, "config.json")
