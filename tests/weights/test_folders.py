"""Published folders load in their usual layouts, and an export has the files of its source."""

import json

import jax.numpy as jnp
import numpy as np
import pytest
from jax.sharding import PartitionSpec as P
from safetensors import deserialize
from safetensors.numpy import load_file

import jdml
from jdml.models.pretrained.folder import open_folder
from jdml.weight_files.hub import _open_repository
from tests.models.pretrained.hub import MODEL, serving
from tests.weights.tensors import drawn, save_folder

NEW = {"a": drawn(4), "b": -drawn(4)}
OLD = {"a": np.zeros(4, np.float32), "b": np.ones(4, np.float32)}
A, B = {"a": NEW["a"]}, {"b": NEW["b"]}
NAME = "diffusion_pytorch_model"
FILE, FP16 = f"{NAME}.safetensors", f"{NAME}.fp16.safetensors"


def write(folder, files):
    """Writes tensors, an index from its list of shards, or text."""
    for path, content in files.items():
        file = folder / path
        file.parent.mkdir(parents=True, exist_ok=True)
        if isinstance(content, dict):
            save_folder(file.parent, content, name=file.name)
        elif isinstance(content, list):
            file.write_text(json.dumps({"weight_map": dict(zip("ab", content, strict=True))}))
        else:
            file.write_text(content)
    return folder


def in_shards(index, shard):
    first, second = (shard.format(f"-0000{n}-of-00002") for n in (1, 2))
    return {index: [first, second], first: A, second: B}


def paths_in(folder):
    return {x.relative_to(folder).as_posix() for x in folder.rglob("*") if x.is_file()}


OVERLAY = {
    "model.safetensors.index.json": ["z.safetensors", "overlay.safetensors"],
    "z.safetensors": OLD | A,
    "overlay.safetensors": B,
}
LAYOUTS = {
    "overlay": (OVERLAY, "model.safetensors"),
    "variant": ({FILE: NEW, FP16: OLD, "other_format.safetensors": OLD}, FILE),
    "only a variant": ({FP16: NEW}, FP16),
    "shards": (in_shards(f"{FILE}.index.json", NAME + "{}.safetensors") | {FP16: OLD}, FILE),
    "variant's shards": (in_shards(f"{FILE}.index.fp16.json", NAME + ".fp16{}.safetensors"), FP16),
    "older shards": (in_shards(f"{FILE}.fp16.index.json", NAME + "{}.fp16.safetensors"), FP16),
    "own name": ({"net.safetensors": NEW, "net.fp16.safetensors": OLD}, "model.safetensors"),
    "parts": ({"model.a.safetensors": A, "model.b.safetensors": B}, "model.safetensors"),
    "peft": ({"adapter_model.safetensors": NEW}, "adapter_model.safetensors"),
}


@pytest.mark.parametrize("layout", LAYOUTS)
def test_a_folder_is_read_and_exported_as_its_library_expects(layout, tmp_path):
    files, name = LAYOUTS[layout]
    source = write(tmp_path / "source", files)
    np.testing.assert_equal(jdml.load(OLD, source), NEW)
    file = jdml.export(OLD, tmp_path / "out", like=source)
    assert paths_in(tmp_path / "out") == {file.name} == {name}
    np.testing.assert_equal(load_file(file), OLD)


def test_the_decoder_follows_the_index_too(tmp_path):
    folder = open_folder(write(tmp_path, OVERLAY | {"config.json": "{}"}))
    np.testing.assert_array_equal(folder.places["b"].read(), NEW["b"])


def test_a_folder_of_several_models_is_refused(tmp_path):
    write(tmp_path, {"model_index.json": "{}", f"vae/{FP16}": NEW})
    with pytest.raises(FileNotFoundError, match=r"pipeline of diffusers; give .*: \S*/vae"):
        jdml.load(OLD, tmp_path)
    write(tmp_path, {f"vae/{NAME}.ema.safetensors": OLD})
    with pytest.raises(ValueError, match="have 'a'; give one file"):
        jdml.load(OLD, tmp_path / "vae")


def test_earlier_weights_do_not_hide_an_export(tmp_path):
    source = write(tmp_path / "source", {FILE: OLD, "config.json": "{}"})
    earlier = in_shards(f"{FILE}.index.json", NAME + "{}.safetensors")
    out = write(tmp_path / "out", earlier | {"model.safetensors": NEW, FP16: NEW})
    jdml.export(OLD, out, like=source)
    assert FP16 not in paths_in(out)
    np.testing.assert_equal(jdml.load(NEW, out), OLD)


def test_the_tokenizer_of_an_earlier_export_goes_and_that_of_the_user_stays(tmp_path):
    first = write(tmp_path / "first", {"model.safetensors": OLD, "tokenizer.json": "{}"})
    second = write(tmp_path / "second", {"model.safetensors": OLD, "vocab.txt": ""})
    out = jdml.export(OLD, tmp_path / "out", like=first).parent
    jdml.export(OLD, out, like=second)
    assert paths_in(out) == paths_in(second)
    write(out, {"tokenizer.json": "{}"})
    with pytest.warns(jdml.WeightsWarning, match="also holds tokenizer.json, which readers"):
        jdml.export(OLD, out, like=second)


def test_weights_from_two_folders_are_refused(tmp_path):
    files = {"model.safetensors": A, "config.json": "{}", "2_Dense/model.safetensors": B}
    source = write(tmp_path / "source", files)
    with pytest.raises(ValueError, match="2_Dense would be written to"):
        jdml.export(NEW, tmp_path / "out", like=[source, source / "2_Dense"])


SMALL_FILES = {
    "WordPiece": ["tokenizer_config.json", "vocab.txt"],
    "BPE": ["vocab.json", "merges.txt", "normalizer.json", "additional_chat_templates/rag.jinja"],
    "SentencePiece": ["spiece.model", "special_tokens_map.json", "source.spm"],
    "vision": ["preprocessor_config.json"],
    "sentences": ["modules.json", "1_Pooling/config.json"],
    "own code": ["modeling_net.py", "qwen.tiktoken"],
}


@pytest.mark.quick("WordPiece")
@pytest.mark.parametrize("kind", SMALL_FILES)
def test_an_export_has_the_small_files_of_a_model_on_the_hub(kind, ask, tmp_path):
    files = {name: f"the {name}" for name in SMALL_FILES[kind]}
    files["config.json"] = '{"auto_map": {}}' if kind == "own code" else "{}"
    unwanted = dict.fromkeys(["pytorch_model.bin", "trainer_state.json", "onnx/vocab.txt"], "")
    unwanted |= {} if kind == "own code" else {"train.py": ""}
    hub = write(tmp_path / "hub", files | unwanted | {"model.safetensors": OLD})
    with serving(hub) as (address, asked):
        ask(address)
        out = jdml.export(NEW, tmp_path / "out", like=MODEL).parent
    assert {x: (out / x).read_text() for x in paths_in(out) - {"model.safetensors"}} == files
    assert not [request for request in asked if request.endswith(tuple(unwanted))]
    assert paths_in(jdml.export(NEW, tmp_path / "local", like=hub).parent) == paths_in(out)


@pytest.mark.slow
def test_the_subfolders_of_a_pipeline_load_by_name_and_then_without_the_hub(
    ask, tmp_path, monkeypatch
):
    unet = in_shards(f"{FILE}.index.json", NAME + "{}.safetensors") | {"config.json": "{}"}
    files = {f"unet/{name}": x for name, x in (unet | {FP16: OLD}).items()}
    files |= {"model_index.json": "{}", "text/model.safetensors": OLD, "whole.safetensors": OLD}
    files |= {"text/tokenizer_config.json": "{}", "text/vocab.txt": ""}
    with serving(write(tmp_path / "hub", files)) as (address, asked):
        ask(address)
        for name in (MODEL, f"{MODEL}/unte"):
            with pytest.raises(FileNotFoundError, match=f"one of {MODEL}/text, {MODEL}/unet"):
                jdml.load(OLD, name)
        np.testing.assert_equal(jdml.load(OLD, f"{MODEL}/unet"), NEW)
        assert not [request for request in asked if "fp16" in request or "text" in request]
        np.testing.assert_equal(jdml.load(NEW, f"{MODEL}/unet/{FP16}@main"), OLD)
        jdml.load(OLD, f"{MODEL}/text")
    _open_repository.cache_clear()
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    assert paths_in(jdml.export(NEW, "out", like=f"{MODEL}/unet").parent) == {FILE, "config.json"}
    next((tmp_path / "cache").rglob("vocab.txt")).unlink()
    _open_repository.cache_clear()
    with pytest.warns(jdml.WeightsWarning, match="its cache has no vocabulary"):
        jdml.export(NEW, "text", like=f"{MODEL}/text")


@pytest.mark.parametrize(
    ("dtype", "data", "values"),
    [
        ("F8_E4M3FNUZ", [0x40, 0xC0, 0x48, 0x00] * 3, [1, -1, 2, 0]),
        ("F8_E5M2FNUZ", [0x40, 0xC0, 0x44, 0x00] * 3, [1, -1, 2, 0]),
        ("F8_E8M0", [127, 126, 128, 130] * 3, [1, 0.5, 2, 8]),
        ("F4", [0xA2, 0x74] * 3, [1, -1, 2, 6]),
        ("F6_E2M3", [0b00_001000, 0b0000_1010, 0b011111_01] * 3, [1, -1, 2, 7.5]),
        ("F6_E3M2", [0b00_001100, 0b0000_1011, 0b011111_01] * 3, [1, -1, 2, 28]),
    ],
)
def test_rare_dtypes_are_read_in_shards_and_written_back(
    dtype, data, values, tmp_path, monkeypatch
):
    monkeypatch.setattr("jdml.weight_files.write_arrays._BLOCK", 1)  # rows end inside a byte
    entry = {"dtype": dtype, "shape": [4, 3], "data_offsets": [0, len(data)]}
    header, source = json.dumps({"w": entry}).encode(), tmp_path / "source.safetensors"
    source.write_bytes(len(header).to_bytes(8, "little") + header + bytes(data))
    model = {"w": np.zeros((4, 3), np.float32)}
    model = jdml.load(model, source, mesh={"fsdp": 4}, specs={"w": P("fsdp")})
    np.testing.assert_array_equal(model["w"], np.reshape(values * 3, (4, 3)))
    file = jdml.export(model, tmp_path / "out", like=source)
    assert deserialize(file.read_bytes()) == deserialize(source.read_bytes())


def test_a_plain_export_is_aligned_and_has_only_common_dtypes(tmp_path):
    model = {"a": np.ones(3, np.int8), "b": np.float16([1]), "c": np.ones(1, jnp.float8_e8m0fnu)}
    data = jdml.export(model, tmp_path).read_bytes()
    length = int.from_bytes(data[:8], "little")
    header = json.loads(data[8 : 8 + length])
    assert length % 8 == 0
    assert [header[name]["data_offsets"] for name in "cba"] == [[0, 4], [4, 6], [6, 9]]
