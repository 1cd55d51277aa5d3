"""A new template and its end token, as other programs read them from a saved model."""

import dataclasses
import json

import pytest
from flax import nnx

from jdml.models import (
    Transformer,
    TransformerConfig,
    add_lora,
    load_tokenizer,
    save_adapters,
    save_pretrained,
)
from jdml.models.transformer.decoder import Origin
from tests.support.pretrained_folder import TEMPLATE, byte_tokenizer

gguf = pytest.importorskip("gguf")
pytest.importorskip("transformers")

END, TURN = 256, 257
NEW = "{% for m in messages %}{{ m.content }}<turn>\n{% endfor %}"
QUESTION = [{"role": "user", "content": "Why?"}]


@pytest.fixture(scope="module")
def model():
    config = TransformerConfig(vocab_size=259, num_layers=1, embed_dim=16, mlp_dim=16)
    return add_lora(Transformer(config, rngs=nnx.Rngs(0)), 1, targets="query")


@pytest.mark.parametrize(
    ("template", "stop", "end"),
    [
        (NEW, [END], TURN),
        (NEW, [END, TURN], TURN),
        ("\n{{ eos_token }}" + NEW, [END], TURN),
        (TEMPLATE, [END, TURN], END),
    ],
    ids=["new-token", "known-token", "writes-the-old-token", "unchanged"],
)
def test_all_readers_get_the_template_and_its_end(model, tmp_path, template, stop, end):
    base = tmp_path / "base"
    model = nnx.clone(model)
    model.origin = None
    save_pretrained(model, base, merge_adapters=True)
    config = json.loads((base / "config.json").read_text())
    byte_tokenizer().model.save(str(base / "tokenizer.json"))
    for name, fields in {
        "config": config | {"eos_token_id": END},
        "tokenizer_config": {"eos_token": "<end>", "chat_template": TEMPLATE},
        "special_tokens_map": {"eos_token": {"content": "<end>"}},
        "generation_config": {"eos_token_id": stop},
    }.items():
        (base / f"{name}.json").write_text(json.dumps(fields))
    model.origin = Origin("llama", str(base))
    trained = load_tokenizer(base, template=template)
    save_pretrained(model, tmp_path / "model", merge_adapters=True, files=trained.files())
    save_adapters(model, tmp_path / "adapters", files=trained.files())

    assert json.loads((tmp_path / "model/config.json").read_text())["eos_token_id"] == end
    for folder in (tmp_path / "model", tmp_path / "adapters"):
        saved, converted = load_tokenizer(folder), gguf.SpecialVocab(folder)
        assert converted.special_token_ids["eos"] == end
        assert saved.model.token_to_id(saved.tokens["eos_token"]) == end
        assert saved.stop == trained.stop_of_answers
        for reader in (saved, dataclasses.replace(saved, template=converted.chat_template)):
            assert reader.render(QUESTION) == trained.render(QUESTION)
