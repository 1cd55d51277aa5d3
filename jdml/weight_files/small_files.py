"""Selects the files that libraries read beside a model's weights, such as its tokenizer.

They are selected by name, because a folder may also hold a user's data or an optimizer's state.
"""

import re
from collections.abc import Callable, Collection, Iterator
from typing import Any

from jdml.runtime import bounded_json
from jdml.runtime.storage import list_folder
from jdml.weight_files.folder import (
    ABOUT,
    CHAT_FILES,
    CONFIG,
    LIBRARY_STEMS,
    MODEL,
    NAMED_TEMPLATES,
    PIPELINE,
    parse_json,
)

VOCABULARY_FILES = (
    MODEL,
    "vocab.txt",
    "vocab.json",
    "vocab-src.json",
    "tokenizer.model",
    "spiece.model",
    "spm.model",
    "spm_char.model",
    "sentencepiece.model",
    "sentencepiece.bpe.model",
    "tiktoken.model",
    "prophetnet.tokenizer",
    "tekken.json",
)
"""A tokenizer needs one of these, unless its tokens are bytes or characters."""

_PROCESSOR_CONFIGS = (
    "preprocessor_config.json",
    "processor_config.json",
    "video_preprocessor_config.json",
    "audio_tokenizer_config.json",
)
PROCESSING_FILES = (
    *dict.fromkeys([*CHAT_FILES, *VOCABULARY_FILES]),
    *_PROCESSOR_CONFIGS,
    "added_tokens.json",
    "bpe.codes",
    "byte_maps.json",
    "chat_template.json",
    "dict.txt",
    "emoji.json",
    "entity_vocab.json",
    "merges.txt",
    "normalizer.json",
    "source.spm",
    "target.spm",
    "target_vocab.json",
    "vocab-tgt.json",
    "word_pronunciation.json",
    "word_shape.json",
)
"""The files of the tokenizers and preprocessors of ``transformers``, and generation settings."""

MODULES = "modules.json"  # lists the layers of a model of sentence-transformers
QUANTIZATION_FILES = ("hf_quant_config.json", "quantize_config.json")
_SETTINGS = (
    CONFIG,
    *QUANTIZATION_FILES,
    # A pipeline of diffusers without subfolders
    PIPELINE,
    "scheduler_config.json",
    # sentence-transformers
    MODULES,
    "config_sentence_transformers.json",
    "sentence_bert_config.json",
)
_OTHER_TOKENIZERS = re.compile(r"[^/]+\.tiktoken|tokenizer\.model\.v\w+")
# The numbered folders hold the pooling and further layers of sentence-transformers.
_SUBFOLDER = re.compile(rf"{NAMED_TEMPLATES}|\d+_(Pooling|Dense|Normalize|LayerNorm)")
_IN_SUBFOLDER = re.compile(rf"({_SUBFOLDER.pattern})/[^/\\]+\.(json|jinja|safetensors)")


def select_small_files(
    names: Collection[str], stem: str, read: Callable[[str], bytes]
) -> list[str]:
    """Returns the files that belong to a model, other than its own weights.

    Args:
      names: The paths of a folder's files, relative to it.
      stem: The stem of the weights' file name, which tells their library.
      read: Returns the content of a file.
    """
    known = {*_SETTINGS, *PROCESSING_FILES, LIBRARY_STEMS.get(stem)}
    selected = [
        name
        for name in names
        if name in known or _OTHER_TOKENIZERS.fullmatch(name) or _IN_SUBFOLDER.fullmatch(name)
    ]
    # A configuration may refer to classes whose code is in the folder.
    code = [name for name in names if name.endswith(".py") and "/" not in name]
    configs = (name for name in (CONFIG, ABOUT, *_PROCESSOR_CONFIGS) if name in names)
    if code and any("auto_map" in parse_json(read(name)) for name in configs):
        selected += code
    return sorted(selected)


def read_small_files(folder: Any, stem: str) -> dict[str, bytes]:
    """Returns the contents of a folder's files that :func:`select_small_files` selects."""

    def read(name: str) -> bytes:
        return read_small_file(folder / name)

    return {name: read(name) for name in select_small_files(list(_list_paths(folder)), stem, read)}


def read_small_file(file: Any) -> bytes:
    """Returns a file's content; raises ``ValueError`` for JSON that is too large."""
    return bounded_json.read_bytes(file) if file.suffix == ".json" else bytes(file.read_bytes())


def list_named_templates(folder: Any) -> list[str]:
    """Returns the paths of a folder's chat templates other than the default, relative to it."""
    try:
        files = list_folder(folder / NAMED_TEMPLATES)
    except FileNotFoundError:
        return []
    return [f"{NAMED_TEMPLATES}/{file.name}" for file in files if file.suffix == ".jinja"]


def _list_paths(folder: Any) -> Iterator[str]:
    for entry in list_folder(folder):
        if _SUBFOLDER.fullmatch(entry.name) and entry.is_dir():
            yield from (f"{entry.name}/{file.name}" for file in list_folder(entry))
        else:
            yield entry.name
