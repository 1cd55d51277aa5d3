"""Models by name from a hub on this machine; one test uses the real hub."""

import json
import sys
from pathlib import Path

import jax
import pytest

from jdml.models import add_lora, load_pretrained, load_tokenizer, save_adapters, write_text
from jdml.models.pretrained.load import pretrained_config
from jdml.sharding import make_mesh, presets, use_rules
from jdml.weight_files.hub import _open_repository, local_path
from tests.models.pretrained.hub import MODEL, serving
from tests.models.pretrained.reference import HERE, write_folder
from tests.support.pretrained_folder import write_tokenizer

constants = pytest.importorskip("huggingface_hub.constants")


def test_a_model_by_its_name(tmp_path, ask, monkeypatch):
    (tmp_path / "hub").mkdir()
    folder = write_folder(tmp_path / "hub", json.loads(HERE.read_text())["llama"])
    write_tokenizer(folder)
    (folder / "pytorch_model.bin").write_text("not wanted")
    (folder / "tokenizer.model").write_text("for llama.cpp")
    with serving(folder) as (address, asked):
        ask(address)
        assert pretrained_config(MODEL).vocab_size == 40
        assert not any("model.safetensors" in request for request in asked)
        found = local_path(MODEL, weights=True)
        assert {file.name for file in found.iterdir()} == {
            "config.json",
            "model.safetensors",
            "tokenizer.json",
            "tokenizer.model",
            "tokenizer_config.json",
        }
        number = len(asked)
        assert local_path(MODEL, weights=True) == found
        assert len(asked) == number
        with pytest.raises(ValueError, match=r"^somebody/small: 127[^/]* has no revision 'v2' of"):
            local_path(f"{MODEL}@v2")
        _open_repository.cache_clear()
        monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
        assert local_path(MODEL, weights=True) == found
        with pytest.raises(ConnectionError, match=r"did not return config.json \(.*offline"):
            local_path("somebody/else")
    Path(MODEL).mkdir(parents=True)
    assert local_path(MODEL) == MODEL


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("somebody/private", "no such folder here, and 127.* has no public model .* with: hf"),
        ("somebody/gated", "access requires accepting the owners' terms at http"),
        ("somebody/none", r"no such folder here, and 127.* of this name \(status 404\)"),
        (MODEL, "127.* has no config.json of this model"),
    ],
)
def test_a_model_that_the_hub_does_not_give(name, message, ask, tmp_path):
    with serving(tmp_path) as (address, _):
        ask(address)
        with pytest.raises(ValueError, match=f"^{name}: .*{message}"):
            local_path(name)


def test_a_missing_run_is_not_sent_to_the_hub(ask, tmp_path):
    (tmp_path / "hub").mkdir()
    folder = write_folder(tmp_path / "hub", json.loads(HERE.read_text())["llama"])
    Path(MODEL).parent.mkdir()
    with serving(folder) as (address, asked):
        ask(address)
        for read in (pretrained_config, load_tokenizer, local_path):
            with pytest.raises(ValueError, match=r"^runs/mine: there is no such folder in"):
                read("runs/mine")
        assert not asked
        assert Path(local_path(MODEL), "config.json").is_file()  # despite the owner's folder


def test_without_the_package(monkeypatch):
    monkeypatch.setitem(sys.modules, "huggingface_hub", None)
    with pytest.raises(ImportError, match=r"no such folder here, .*pip install .*huggingface"):
        local_path("somebody/else")


@pytest.mark.slow
def test_smollm2_from_the_hub(tmp_path):
    """The real model, if its hub can be reached; it must answer a question about a capital."""
    name = "HuggingFaceTB/SmolLM2-135M-Instruct"
    mesh, rules = make_mesh({"data": 1}, devices=jax.devices()[:1]), presets.data_parallel()
    try:
        model, tokenizer = load_pretrained(name, mesh, rules), load_tokenizer(name)
    except ConnectionError as error:
        pytest.skip(str(error))
    question = [{"role": "user", "content": "What is the capital of France?"}]
    with use_rules(mesh, rules):
        news = list(write_text(model, tokenizer, [question], 12, temperature=0))
    assert "Paris" in "".join(text for (text,) in news)
    save_adapters(add_lora(model, 1), tmp_path)
    about = json.loads((tmp_path / "adapter_config.json").read_text())
    assert about["base_model_name_or_path"] == name
