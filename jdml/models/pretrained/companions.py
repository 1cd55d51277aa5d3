"""The small files beside a model's weights: its tokenizer, chat template and generation settings.

An export lists the digests of these files in the metadata of its weights. The next export to the
same folder therefore knows which of them it may replace or remove.

A new chat template, and the token that ends its turns, must go into all files that name them:
``transformers`` reads ``chat_template.jinja`` and ``generation_config.json``. The converters of
llama.cpp and Ollama read ``tokenizer_config.json``, and llama.cpp's keeps only one end token.

Among the file name constants, ``MODEL`` is ``tokenizer.json``, ``ABOUT`` is
``tokenizer_config.json``, and ``SPECIAL`` is ``special_tokens_map.json``.
"""

import hashlib
import json
from collections.abc import Iterable, Mapping
from typing import Any

from etils import epath

from jdml.models.pretrained.gguf_file import read_tokenizer
from jdml.models.transformer.decoder import Origin
from jdml.runtime.console import print_message
from jdml.runtime.storage import as_epath
from jdml.runtime.warn import warn
from jdml.runtime.warning_categories import WeightsWarning
from jdml.weight_files import safetensors
from jdml.weight_files.folder import (
    ABOUT,
    GENERATION,
    MODEL,
    NAMED_TEMPLATES,
    SPECIAL,
    TEMPLATE,
    as_json,
    parse_json,
)
from jdml.weight_files.small_files import PROCESSING_FILES, list_named_templates, read_small_file

_DIGESTS = "jdml.companions.1"


def with_changes(
    source: Mapping[str, bytes], given: Mapping[str, bytes]
) -> tuple[dict[str, bytes], int | None]:
    """Overrides some of a model's small files, and updates the others to match.

    Args:
      source: name → content of the files that the model came with.
      given: files to add or replace, such as ``Tokenizer.files()``.

    Returns:
      All files, and the id of the new end-of-turn token (None if it is unchanged).
    """
    files = {**source, **given}
    if not source or TEMPLATE not in given:
        return files, None
    # Readers would prefer these to the new template.
    for name in {"chat_template.json", f"{NAMED_TEMPLATES}/tool_use.jinja"} - given.keys():
        files.pop(name, None)
    config = _fields(source, ABOUT)
    template = given[TEMPLATE].decode()
    texts = {x["id"]: x["content"] for x in _fields(files, MODEL).get("added_tokens", ())}
    old_eos = config.get("eos_token")
    old_eos = old_eos.get("content") if isinstance(old_eos, dict) else old_eos
    end_id = _new_end(source, files, texts, old_eos)
    if ABOUT in given:  # a whole tokenizer is written as it is
        return files, end_id
    if end_id is not None:
        config["eos_token"] = texts[end_id]
        if SPECIAL in source and SPECIAL not in given:
            files[SPECIAL] = as_json(_fields(source, SPECIAL) | {"eos_token": texts[end_id]})
        # The template must keep writing the token that the model was trained with.
        if old_eos and "eos_token" in template:
            template = (
                f"{{% set eos_token = {json.dumps(old_eos, ensure_ascii=False)} %}}\n{template}"
            )
            files[TEMPLATE] = template.encode()
    if config and (end_id is not None or config.get("chat_template") != template):
        files[ABOUT] = as_json(config | {"chat_template": template})
    return files, end_id


def _new_end(
    source: Mapping[str, bytes], files: Mapping[str, bytes], texts: dict[int, str], old: str | None
) -> int | None:
    """Returns the id of the end-of-turn token if it differs from the token ``old``, else None.

    The last newly added stop token takes precedence over one that a changed template mentions.

    Args:
      source: the files before the changes.
      files: the files after the changes.
      texts: id → text of the tokenizer's added tokens.
      old: the text of the previous ``eos_token``.
    """
    old_stop_ids, stop_ids = (
        ids_of(_fields(x, GENERATION).get("eos_token_id")) for x in (source, files)
    )
    candidates = [n for n in stop_ids if n in texts and texts[n] != old]
    if added := [n for n in candidates if n not in old_stop_ids]:
        return added[-1]
    # A new template may end its turns with another of the model's own stop tokens.
    template = _template(files)
    if template == _template(source) or "eos_token" in template or (old and old in template):
        return None
    return next((n for n in candidates if texts[n] in template), None)


def _template(files: Mapping[str, bytes]) -> str:
    return files.get(TEMPLATE, b"").decode() or str(_fields(files, ABOUT).get("chat_template", ""))


def _fields(files: Mapping[str, bytes], name: str) -> dict[str, Any]:
    # A damaged file must not prevent saving the weights; loading the tokenizer reports it.
    return parse_json(files.get(name, b""))


def ids_of(field: Any) -> tuple[int, ...]:
    """The ids in a field such as ``eos_token_id``, which has none, one or a list."""
    return tuple(int(n) for n in (field if isinstance(field, list) else [field]) if n is not None)


def read_companions(source: epath.Path) -> dict[str, bytes]:
    """The small files of a model's folder, or those that hold the tokenizer of a GGUF file."""
    if not source.name.endswith(".gguf"):
        names = (*PROCESSING_FILES, *list_named_templates(source))
        return {name: read_small_file(source / name) for name in names if (source / name).exists()}
    try:
        parts = read_tokenizer(source)
    except ValueError as error:
        warn(f"save_pretrained: no tokenizer is written. {error}", WeightsWarning)
        return {}
    config = {"tokenizer_class": "PreTrainedTokenizerFast", **parts["tokens"]}
    if parts["template"] is not None:
        config["chat_template"] = parts["template"]
    return {
        MODEL: json.dumps(parts["model"], ensure_ascii=False).encode(),
        ABOUT: (json.dumps(config, indent=2) + "\n").encode(),
    }


def companions_of(
    origin: Origin | None, given: Mapping[str, str | bytes]
) -> tuple[dict[str, bytes], int | None]:
    """Reads the small files from the model's source, and applies :func:`with_changes`."""
    source = read_companions(as_epath(origin.path)) if origin else {}
    encoded = {name: x.encode() if isinstance(x, str) else x for name, x in given.items()}
    return with_changes(source, encoded)


def check_names(files: Iterable[str], caller: str, *reserved: str) -> None:
    """Raises ``ValueError`` for a file name that has a slash, is reserved, or is for weights."""
    for name in files:
        if (
            "/" in name.removeprefix(f"{NAMED_TEMPLATES}/")
            or name in reserved
            or name.endswith(".safetensors")
        ):
            raise ValueError(
                f"{caller}: files has {name!r}; expected names without a folder, other than "
                "those of the configuration and the weights"
            )


def metadata_of(files: Mapping[str, bytes]) -> dict[str, str]:
    """Returns the ``safetensors`` metadata that lists the digests of these files."""
    return {_DIGESTS: json.dumps({name: digest_of(data) for name, data in sorted(files.items())})}


def read_digests(weights: epath.Path) -> dict[str, str] | None:
    """Returns the digests that :func:`metadata_of` has listed in a file, or None."""
    listed = safetensors.read_metadata(weights).get(_DIGESTS)
    return None if listed is None else parse_json(listed.encode())


def replaceable(
    folder: epath.Path, weights: list[str], files: Mapping[str, bytes]
) -> tuple[dict[str, bytes], list[str]]:
    """Determines which small files an export may write or remove without losing user changes.

    Args:
      folder: the destination.
      weights: the files with the weights of the model that is in the folder, if any.
      files: name → content of the new files.

    Returns:
      The files to write, and the names of the earlier export's files that are unmodified, and may
      therefore be removed. An edited file of another model is written with the suffix ``.old``.

    Warns:
      WeightsWarning: a file is kept, because someone else wrote or changed it.
    """
    digests = read_digests(folder / weights[0]) if weights else {}
    if digests is None:  # a model without digests is replaced with its tokenizer
        return dict(files), []
    names = {*PROCESSING_FILES, *list_named_templates(folder), *files}
    existing = {name: read_small_file(folder / name) for name in names if (folder / name).exists()}
    unchanged = [name for name, data in existing.items() if digests.get(name) == digest_of(data)]
    to_write, kept = dict(files), []
    for name, data in files.items():
        if name in unchanged or existing.get(name, data) == data:
            continue
        if name in digests and digests[name] != digest_of(data):
            to_write[f"{name}.old"] = existing[name]
            print_message(None, f"{folder / name} belongs to another model, and becomes {name}.old")
        else:
            del to_write[name]
            kept.append(name)
    if kept:
        warn(
            f"save_pretrained: {folder} keeps its {', '.join(kept)}, which jdml did not write; to "
            "get those of the model, remove them and save again",
            WeightsWarning,
        )
    return to_write, unchanged


def digest_of(data: bytes) -> str:
    """Returns the digest of a small file's content."""
    return hashlib.sha256(data).hexdigest()[:32]
