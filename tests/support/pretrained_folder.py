"""Creates a small pretrained model: a folder with weights, tokenizer and chat template."""

import dataclasses
import itertools
import json
from pathlib import Path

from flax import nnx

from jdml.models import Transformer, TransformerConfig, save_pretrained
from jdml.models.pretrained import Tokenizer

TEMPLATE = """{% for m in messages %}
<|{{ m['role'] }}|>{{ m['content'] }}{{ eos_token }}
{%- endfor %}
{%- if add_generation_prompt %}<|assistant|>{% endif %}"""


def write_tokenizer(folder: Path) -> None:
    """A tokenizer with 257 ids: all bytes and an end token."""
    import tokenizers

    letters = sorted(tokenizers.pre_tokenizers.ByteLevel.alphabet())
    model = tokenizers.models.BPE({x: n for n, x in enumerate(letters)}, [])
    tokenizer = tokenizers.Tokenizer(model)
    tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = tokenizers.decoders.ByteLevel()
    tokenizer.add_special_tokens(["<end>"])
    tokenizer.save(str(folder / "tokenizer.json"))
    about = {"chat_template": TEMPLATE, "eos_token": {"content": "<end>"}}
    (folder / "tokenizer_config.json").write_text(json.dumps(about))


def byte_tokenizer(template: str | None = TEMPLATE, start: bool = False, **fields):
    """The same tokenizer without files, and with ``<turn>`` and ``<go>``, which it may add."""
    import tokenizers

    letters = sorted(tokenizers.pre_tokenizers.ByteLevel.alphabet())
    model = tokenizers.Tokenizer(tokenizers.models.BPE({x: n for n, x in enumerate(letters)}, []))
    model.pre_tokenizer = tokenizers.pre_tokenizers.ByteLevel(add_prefix_space=False)
    model.decoder = tokenizers.decoders.ByteLevel()
    model.add_special_tokens(["<end>", "<turn>", "<go>"])
    if start:
        model.post_processor = tokenizers.processors.TemplateProcessing(
            single="<go> $A", special_tokens=[("<go>", 258)]
        )
    return Tokenizer(model, template, {"eos_token": "<end>", "bos_token": "<go>"}, (256,), **fields)


def marked(tokenizer, ids, counts) -> str:
    """The text of tokens, with those that count in «quotes»."""
    groups = itertools.groupby(zip(ids, counts, strict=True), key=lambda pair: bool(pair[1]))
    texts = [(x, tokenizer.decode([n for n, _ in own], special=True)) for x, own in groups]
    return "".join(f"«{text}»" if counted else text for counted, text in texts)


def write_model(folder: Path, **changes) -> None:
    """A Llama with 27 thousand random parameters, and the tokenizer."""
    config = TransformerConfig(
        vocab_size=257,
        num_layers=2,
        embed_dim=32,
        mlp_dim=64,
        head_dim=8,
        norm_epsilon=1e-5,
        tie_embeddings=True,
    )
    save_pretrained(Transformer(dataclasses.replace(config, **changes), rngs=nnx.Rngs(0)), folder)
    write_tokenizer(folder)
