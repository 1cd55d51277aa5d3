"""Reads the files of a model's tokenizer with ``transformers``."""

import json
import os
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from jdml.models.pretrained.chat_template import from_transformers
from jdml.models.pretrained.companions import ids_of
from jdml.models.pretrained.gguf_file import read_tokenizer
from jdml.runtime import bounded_json
from jdml.runtime.storage import as_epath
from jdml.weight_files.folder import (
    ABOUT,
    CONFIG,
    GENERATION,
    MODEL,
    NAMED_TEMPLATES,
    SPECIAL,
    TEMPLATE,
    read_json,
)
from jdml.weight_files.small_files import list_named_templates, read_small_file

_READ = (MODEL, ABOUT, TEMPLATE, CONFIG, SPECIAL, "added_tokens.json")


def read_gguf(path: Any) -> dict[str, Any]:
    """The fields of a ``Tokenizer``, from a GGUF file."""
    parts = read_tokenizer(path)
    backend = from_transformers("tokenization_utils_tokenizers").TokenizerFast
    return parts | {"model": backend.from_str(json.dumps(parts["model"]))}


def read_folder(folder: Any) -> dict[str, Any]:
    """The fields of a ``Tokenizer``, from a folder on a disk or in a bucket.

    Raises:
      ValueError: a file is missing or invalid, or the tokenizer belongs to a larger model.
    """
    if not (folder / MODEL).exists():
        raise ValueError(f"{folder}: there is no {MODEL}")
    optional = [folder / name for name in (ABOUT, CONFIG, GENERATION)]
    tokenizer_config, config, generation = (
        read_json(file) if file.exists() else {} for file in optional
    )
    loaded = _load(folder, tokenizer_config)
    model = loaded.backend_tokenizer
    # transformers sets truncation and padding per call, and saves the last call's settings.
    model.no_truncation()
    model.no_padding()
    tokens = {name: x for name, x in loaded.special_tokens_map.items() if isinstance(x, str)}
    tokenizer_eos_id = model.token_to_id(tokens["eos_token"]) if "eos_token" in tokens else None
    # Use the first source that has stop tokens: generation config, tokenizer, model config.
    stop_ids = ids_of(generation.get("eos_token_id")) or ids_of(tokenizer_eos_id)
    stop_ids = stop_ids or ids_of(config.get("eos_token_id"))
    for name in ("bos_token", "eos_token"):  # GPT-2 has them in config.json only
        ids = ids_of(config.get(f"{name}_id"))
        if name not in tokens and ids and ids[0] in model.get_added_tokens_decoder():
            tokens[name] = model.id_to_token(ids[0])
    _check_size(folder, model, stop_ids, config.get("vocab_size"))
    templates = loaded.chat_template
    if not isinstance(templates, dict):
        templates = {"default": templates}
    return {
        "model": model,
        "template": templates.get("default"),
        "tokens": tokens,
        "stop": stop_ids,
        "tool_template": templates.get("tool_use"),
        "generation": generation or {k: x for k, x in config.items() if k.endswith("_token_id")},
    }


def read_template(template: str | os.PathLike[str]) -> str | None:
    """Returns a template's source, given either the source or a file path; None for ``""``."""
    if isinstance(template, str) and (not template or "{{" in template or "{%" in template):
        return template or None
    file = as_epath(template).expanduser()
    if not file.exists() or file.is_dir():
        raise ValueError(f"{file}: there is no such file; expected a chat template in Jinja")
    source = (
        read_json(file).get("chat_template") if file.suffix == ".json" else file.read_text("utf-8")
    )
    if not isinstance(source, str) or "messages" not in source:
        raise ValueError(f"{file}: not a chat template, because it does not read `messages`")
    return source


def _load(folder: Any, about: Mapping[str, Any]) -> Any:
    """Loads the ``transformers`` tokenizer; ``about`` is the parsed tokenizer configuration."""
    # Without a named class, AutoTokenizer would rebuild the tokenizer by the model's family.
    loader = (
        from_transformers("models.auto.tokenization_auto").AutoTokenizer
        if "tokenizer_class" in about
        else from_transformers("tokenization_utils_tokenizers").TokenizersBackend
    )
    untyped = {  # transformers rejects these objects without a __type
        name: x["content"]
        for name, x in about.items()
        if name.endswith("_token") and isinstance(x, dict) and "content" in x and "__type" not in x
    }
    with tempfile.TemporaryDirectory(prefix="jdml-") as copy:
        local = os.fspath(folder)
        # transformers cannot read from a bucket, so the files are copied to the local disk.
        if "://" in local:
            local = copy
            Path(copy, NAMED_TEMPLATES).mkdir()
            for name in (*_READ, *list_named_templates(folder)):
                if (folder / name).exists():
                    Path(copy, name).write_bytes(read_small_file(folder / name))
        for file in (Path(local, name) for name in _READ if name.endswith(".json")):
            if file.exists():  # transformers parses them without limits
                bounded_json.check_limits(bounded_json.read_bytes(file), folder / file.name)
        try:
            return loader.from_pretrained(local, trust_remote_code=False, **untyped)
        except Exception as error:  # the packages raise nothing more specific
            reason = " ".join(f"{type(error).__name__}: {error}".split())[:300]
            raise ValueError(f"{folder / MODEL}: not a valid tokenizer ({reason})") from None


def _check_size(folder: Any, model: Any, stop: tuple[int, ...], rows: int | None) -> None:
    """Raises ``ValueError`` if the tokenizer needs more ids than the embedding has ``rows``.

    Added tokens may exceed the embedding table, as long as no text uses them.
    """
    needed = max(model.get_vocab_size(with_added_tokens=False), min(stop, default=-1) + 1)
    if rows is not None and needed > rows:
        raise ValueError(
            f"{folder / MODEL}: the tokenizer has {model.get_vocab_size()} ids, but the model's "
            f"embedding has only {rows} rows; use the tokenizer of this model"
        )
