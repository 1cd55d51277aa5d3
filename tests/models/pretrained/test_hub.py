"""Models by name from a hub on this machine; one test uses the real hub."""

import json
import sys
import time
from pathlib import Path
from unittest import mock

import jax
import pytest

from jdml.models import add_lora, load_pretrained, load_tokenizer, save_adapters, write_text
from jdml.models.pretrained.load import pretrained_config
from jdml.sharding import make_mesh, presets, use_rules
from jdml.weight_files.hub import HubName, _open_repository, download_model, local_path
from tests.models.pretrained.hub import MODEL, serving
from tests.models.pretrained.reference import HERE, write_folder
from tests.support.pretrained_folder import write_tokenizer
from tests.support.two_processes import launch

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
        with pytest.raises(ValueError, match=r"^somebody/small: .* Revision Not Found .*/v2"):
            local_path(f"{MODEL}@v2")
        _open_repository.cache_clear()
        monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
        assert local_path(MODEL, weights=True) == found
        with pytest.raises(ConnectionError, match=r"did not return its list of files: .*offline"):
            local_path("somebody/else")
    Path(MODEL).mkdir(parents=True)
    assert local_path(MODEL) == MODEL


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("somebody/private", "no such folder here, and 127.* make sure you are authenticated"),
        ("somebody/gated", "Cannot access gated repo"),
        ("somebody/none", "no such folder here, and 127.* Repository Not Found"),
        (MODEL, "127.* did not return config.json: 404"),
    ],
)
def test_a_model_that_the_hub_does_not_give(name, message, ask, tmp_path):
    with serving(tmp_path) as (address, _):
        ask(address)
        with pytest.raises(ValueError, match=f"^{name}: .*{message}"):
            local_path(name)


def test_the_listing_outlasts_a_busy_hub_and_a_cached_model_a_silent_one(
    ask, tmp_path, monkeypatch
):
    monkeypatch.setattr(
        "huggingface_hub.utils._http.time", mock.Mock(wraps=time, sleep=mock.Mock())
    )
    (tmp_path / "hub").mkdir()
    folder = write_folder(tmp_path / "hub", json.loads(HERE.read_text())["llama"])
    write_tokenizer(folder)
    faults = [429, 503]
    with serving(folder, faults=faults) as (address, asked):
        ask(address)
        found = local_path(MODEL)
        # The cache lacks the weights, so it must not stand in for a busy hub.
        faults.append(429)
        _open_repository.cache_clear()
        assert not download_model(HubName(MODEL, None), "").is_cache_only
        monkeypatch.setattr(constants, "HF_HUB_ETAG_TIMEOUT", 0.01)
        faults.append(None)
        _open_repository.cache_clear()
        assert local_path(MODEL, weights=True) == found
        assert not [request for request in asked if request.endswith("/main/model.safetensors")]
        faults += [503] * 6
        with pytest.raises(ConnectionError, match="503"):
            local_path("somebody/else")


@pytest.mark.slow
def test_a_tokenizer_has_all_its_templates_by_name(ask, tmp_path):
    folder = tmp_path / "hub"
    (folder / "additional_chat_templates").mkdir(parents=True)
    write_tokenizer(folder)
    (folder / "config.json").write_text("{}")
    (folder / "chat_template.jinja").write_text("{{ messages }}")
    (folder / "additional_chat_templates/tool_use.jinja").write_text("{{ tools }}{{ messages }}")
    with serving(folder) as (address, _):
        ask(address)
        assert load_tokenizer(MODEL).tool_template == "{{ tools }}{{ messages }}"


@pytest.mark.slow
def test_all_processes_load_one_commit(tmp_path):
    pytest.importorskip("transformers")
    launch(str(Path(__file__).with_name("hub_program.py")), str(tmp_path))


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
