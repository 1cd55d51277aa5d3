"""A tokenizer and a chat template, with a small tokenizer that is created here."""

import datetime
import json

import numpy as np
import pytest

from jdml.models import Transformer, TransformerConfig, load_tokenizer, write_text
from jdml.models.pretrained import Tokenizer, chat_template, fragments
from jdml.sharding import no_mesh
from tests.support.pretrained_folder import byte_tokenizer, write_tokenizer

tokenizers = pytest.importorskip("tokenizers")

MESSAGES = [
    {"role": "user", "content": "Hé?"},
    {"role": "assistant", "content": "Ja."},
    {"role": "user", "content": "So"},
    {"role": "assistant", "content": "Na"},
]


@pytest.fixture
def folder(tmp_path):
    """A tokenizer whose tokens are bytes and an end token."""
    write_tokenizer(tmp_path)
    (tmp_path / "config.json").write_text(json.dumps({"vocab_size": 257}))
    return tmp_path


def test_a_conversation_counts_its_answers_alone(folder):
    tokenizer = load_tokenizer(folder)
    assert (tokenizer.vocab_size, tokenizer.stop) == (257, (256,))
    assert tokenizer.decode(tokenizer.encode("Hé? ☃")) == "Hé? ☃"
    ids, is_answer = tokenizer.conversation(MESSAGES)
    assert tokenizer.decode(ids) == "<|user|>Hé?<|assistant|>Ja.<|user|>So<|assistant|>Na"
    assert tokenizer.decode(ids[is_answer]) == "Ja.Na"
    assert np.sum(ids[is_answer] == 256) == 2  # the end of an answer is also trained
    assert tokenizer.decode(tokenizer.prompt(MESSAGES[:1])).endswith("Hé?<|assistant|>")
    with pytest.raises(ValueError, match="has no answer"):
        tokenizer.conversation(MESSAGES[:1])


@pytest.mark.parametrize(
    ("template", "reason"),
    [
        ("{{ raise_exception('roles must alternate') }}", "roles must alternate"),
        ("{{ messages.__class__.__mro__ }}", "unsafe"),
        ("{{ messages.append(1) }}", "'append' of 'list' object is unsafe"),
        ("{% for x in %}", "Expected"),
        ("{{ range(10 ** 9) | length }}", "Range too big"),
    ],
)
def test_a_template_that_fails_or_reaches_out(folder, template, reason):
    (folder / "chat_template.jinja").write_text(template)
    with pytest.raises(ValueError, match=f"chat template fails for these messages: .*{reason}"):
        load_tokenizer(folder).render(MESSAGES)


def test_a_template_that_does_not_end_is_stopped(monkeypatch):
    monkeypatch.setattr(chat_template, "MAX_SECONDS", 0.05)
    loops = "{% for a in range(99999) %}{% for b in range(99999) %}{% endfor %}{% endfor %}"
    with pytest.raises(ValueError, match=r"did not end within 0.05 seconds and was stopped"):
        byte_tokenizer(loops).render(MESSAGES)


def test_a_template_gets_what_transformers_gives_it():
    template = "{{ tools is none }} {{ messages[0] | tojson(ensure_ascii=True) }} {{ mood }}"
    found = byte_tokenizer(template).render(MESSAGES, mood="calm")
    assert found == 'True {"role": "user", "content": "H\\u00e9?"} calm'


def test_a_template_writes_the_given_date():
    template = "{{ strftime_now is defined }}, {{ strftime_now('%-d %b %Y, %B %d, %F') }}"
    tokenizer = byte_tokenizer(template, date=datetime.date(2031, 3, 4))
    assert tokenizer.render(MESSAGES) == "True, 4 Mar 2031, March 04, 2031-03-04"
    assert tokenizer.fingerprint() != tokenizer.on(datetime.date(2031, 3, 5)).fingerprint()


def test_a_template_of_the_user(folder):
    (folder / "own.jinja").write_text("{{ messages[0].content }}!")
    assert load_tokenizer(folder, template=folder / "own.jinja").render(MESSAGES) == "Hé?!"
    assert load_tokenizer(folder, template="{{ eos_token }}").render(MESSAGES) == "<end>"
    assert load_tokenizer(folder, template="").template is None
    with pytest.raises(ValueError, match=r"gone\.jinja: there is no such file"):
        load_tokenizer(folder, template="gone.jinja")


def test_a_separate_template_for_tools(folder):
    named = [{"name": name, "template": name} for name in ("default", "tool_use")]
    (folder / "tokenizer_config.json").write_text(json.dumps({"chat_template": named}))
    tokenizer = load_tokenizer(folder)
    assert tokenizer.render(MESSAGES) == "default"
    assert tokenizer.render(MESSAGES, tools=[{"name": "tide"}]) == "tool_use"


def test_stored_truncation_and_padding_and_unused_ids_do_no_harm(folder):
    model = tokenizers.Tokenizer.from_file(str(folder / "tokenizer.json"))
    model.enable_truncation(4)
    model.enable_padding(length=9)
    model.add_special_tokens(["<picture>"])  # beyond the embedding
    model.save(str(folder / "tokenizer.json"))
    assert len(load_tokenizer(folder).encode("seven 7")) == 7


def test_a_new_end_of_turn_is_saved_with_the_model(folder):
    assert "generation_config.json" not in byte_tokenizer(generation={"eos_token_id": 256}).files()
    template = "{% for m in messages %}{{ m.content }}<turn>\n{% endfor %}"
    tokenizer = byte_tokenizer(template, generation={"eos_token_id": 256, "top_k": 3})
    assert (tokenizer.stop, tokenizer.stop_of_answers) == ((256,), (256, 257))
    files = tokenizer.files()
    assert json.loads(files["generation_config.json"]) == {"eos_token_id": [256, 257], "top_k": 3}
    for name, text in files.items():
        (folder / name).write_text(text)
    saved = load_tokenizer(folder)
    assert (saved.stop, saved.template) == ((256, 257), template)


@pytest.mark.parametrize("added", ["<go> $A", "<go> $A <end>"])
def test_a_text_has_one_start_and_one_end(added):
    tokenizer = byte_tokenizer()
    tokenizer.model.post_processor = tokenizers.processors.TemplateProcessing(
        single=added, special_tokens=[("<go>", 258), ("<end>", 256)]
    )
    for ids in tokenizer.encode_texts(["low", "<go>low", "low<end>", "<go>low<end>"]):
        assert tokenizer.decode(ids, special=True) == "<go>low<end>"


@pytest.mark.parametrize("kind", ["bytes", "prefix"])
def test_the_fragments_of_a_text_have_the_tokens_of_the_whole(kind, monkeypatch):
    monkeypatch.setattr(fragments, "SIZE", 700)
    words = np.random.default_rng(0).choice(["tide", " ", "  ", "\n", "潮", "ebb", "."], 3000)
    text = "".join(words) + "潮汐" * 2000
    model = tokenizers.Tokenizer(tokenizers.models.BPE())
    if kind == "bytes":
        model.pre_tokenizer = tokenizers.pre_tokenizers.ByteLevel(add_prefix_space=True)
    else:  # as Llama 2, whose tokens may span words
        norm = tokenizers.normalizers
        model.normalizer = norm.Sequence([norm.Prepend("▁"), norm.Replace(" ", "▁")])
    trainer = tokenizers.trainers.BpeTrainer(vocab_size=40, show_progress=False)
    model.train_from_iterator([text[:2000]], trainer)
    tokenizer = Tokenizer(model, None, {}, (99,))
    parts = list(tokenizer.fragments(text[n : n + 999] for n in range(0, len(text), 999)))
    assert len(parts) > 10
    assert np.concatenate(tokenizer.encode_texts(parts)).tolist() == [*model.encode(text).ids, 99]


def test_prompts_are_several(folder):
    tokenizer = load_tokenizer(folder)
    for prompt in ("Once", MESSAGES):
        with pytest.raises(ValueError, match="expected a list of prompts, got a string"):
            next(write_text(None, tokenizer, prompt, 4))


def test_a_tokenizer_of_another_model(folder):
    (folder / "config.json").write_text(json.dumps({"vocab_size": 256}))
    with pytest.raises(
        ValueError, match=r"tokenizer.json: the tokenizer has 257 ids, but .* 256 rows"
    ):
        load_tokenizer(folder)
    (folder / "tokenizer.json").write_text("{}")
    with pytest.raises(ValueError, match=r"tokenizer.json: not a valid tokenizer"):
        load_tokenizer(folder)
    (folder / "tokenizer.json").unlink()
    with pytest.raises(ValueError, match=r"there is no tokenizer.json"):
        load_tokenizer(folder)


@pytest.mark.slow
def test_text_comes_in_whole_letters(folder):
    from flax import nnx

    tokenizer = load_tokenizer(folder)
    config = TransformerConfig(vocab_size=257, num_layers=1, embed_dim=16, mlp_dim=16)
    with no_mesh():
        model = Transformer(config, rngs=nnx.Rngs(0))
        prompts = ["Once", MESSAGES[:1]]
        news = list(write_text(model, tokenizer, prompts, 12, temperature=2.0))
    assert len(news) == 12
    assert all(len(row) == 2 for row in news)
    assert all(len("".join(text)) > 0 for text in zip(*news, strict=True))
