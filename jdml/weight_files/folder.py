"""A folder in Hugging Face's format: ``config.json``, and tensors in one or several files.

Readers begin at a model's *entry file*: its only ``.safetensors`` file, or the index of its shards.
A folder may hold *variants* of a model, such as ``model.fp16.safetensors``.
"""

import json
import math
import os
import re
from collections.abc import Collection, Iterable, Mapping
from typing import Any, NamedTuple

import numpy as np

from jdml.runtime import bounded_json
from jdml.runtime.printable import printable
from jdml.runtime.storage import list_folder, scheme_of
from jdml.weight_files.safetensors import DTYPES, Entry, fetch_slice, read_header, read_slice
from jdml.weight_files.sub_byte import is_sub_byte

CONFIG, ONE_FILE, INDEX = "config.json", "model.safetensors", "model.safetensors.index.json"
PIPELINE = "model_index.json"  # lists the models of a pipeline of diffusers
PYTORCH_SUFFIXES = (".bin", ".pt", ".pth")

MODEL, ABOUT, SPECIAL = "tokenizer.json", "tokenizer_config.json", "special_tokens_map.json"
TEMPLATE, GENERATION = "chat_template.jinja", "generation_config.json"
CHAT_FILES = (MODEL, ABOUT, SPECIAL, TEMPLATE, GENERATION)
NAMED_TEMPLATES = "additional_chat_templates"  # a folder with NAME.jinja, such as tool_use.jinja

LIBRARY_STEMS = {
    "model": CONFIG,  # transformers and timm
    "diffusion_pytorch_model": CONFIG,  # diffusers
    "open_clip_model": "open_clip_config.json",
    "consolidated": "params.json",  # Mistral
    "adapter_model": "adapter_config.json",  # PEFT
}
"""The stems of the entry files that libraries look for, each with the library's configuration."""

_NAME_IN_FOLDER = re.compile(r"(?!\.\.?$)[^/\\\x00]{1,255}")
_SHARD_NUMBER = re.compile(r"-\d+-of-\d+")
# diffusers has put the variant of an index both before and after the word "index".
_INDEX_NAME = re.compile(r"(.+)\.safetensors(?:\.(\w+))?\.index(?:\.(\w+))?\.json")
_FILE_NAME = re.compile(r"(.+?)(?:\.(\w+))?\.safetensors")


class WeightsName(NamedTuple):
    """The meaning of a file name such as ``model.fp16.safetensors``, or that of a shard of it."""

    stem: str
    variant: str | None
    is_index: bool = False

    @property
    def single_file(self) -> str:
        """The name under which these weights are stored without shards."""
        return ".".join(filter(None, (self.stem, self.variant, "safetensors")))

    @property
    def index_file(self) -> str:
        """The name of the index of these weights' shards."""
        return ".".join(filter(None, (self.stem, "safetensors.index", self.variant, "json")))


class Place(NamedTuple):
    """The location of a tensor: the path of its file, and its entry in that file's header."""

    path: Any
    entry: Entry

    def read(self) -> np.ndarray:
        """Reads the whole tensor."""
        size = math.prod(self.entry.shape)
        return self.read_part((size,), (slice(0, size),)).reshape(self.entry.shape)

    def read_part(self, shape: tuple[int, ...], index: tuple[slice, ...]) -> np.ndarray:
        """Reads ``tensor.reshape(shape)[index]``; from a bucket, in one request."""
        location = os.fspath(self.path)  # slow for a path of etils
        if scheme_of(location) or is_sub_byte(DTYPES[self.entry.dtype]):
            return fetch_slice(self.path, self.entry, shape, index)
        with open(location, "rb", buffering=0) as file:  # a buffer would read the other shards
            return read_slice(file, self.entry, shape, index)


def read_json(path: Any) -> dict[str, Any]:
    """Reads a JSON object from a file.

    Raises:
      ValueError: the file has no JSON object, or passes a limit; names the file.
    """
    found = bounded_json.read(path)
    if not isinstance(found, dict):
        raise ValueError(f"{path}: expected a JSON object, got {type(found).__name__}")
    return found


def parse_json(data: bytes) -> dict[str, Any]:
    """Parses a JSON object; returns an empty dict if the data is anything else."""
    try:
        fields = bounded_json.parse(data, "a file")
    except ValueError:
        return {}
    return fields if isinstance(fields, dict) else {}


def as_json(fields: Mapping[str, Any]) -> bytes:
    """Returns the content of a JSON file, as ``transformers`` writes it."""
    return (json.dumps(fields, indent=2, sort_keys=True) + "\n").encode()


def read_weight_map(index: Any) -> dict[str, str]:
    """Returns the name of each tensor's file; raises ``ValueError`` for a damaged index."""
    weight_map = read_json(index).get("weight_map")
    if not isinstance(weight_map, dict) or not weight_map:
        raise ValueError(f"{index}: its weight_map names no files")
    for name in weight_map.values():
        if not isinstance(name, str) or not _NAME_IN_FOLDER.fullmatch(name):
            raise ValueError(f"{index}: {name!r:.200} is not the name of a file in this folder")
    return weight_map


def weight_files(folder: Any) -> list[Any]:
    """The files with the tensors of a folder; raises ``ValueError`` if one is missing."""
    index = folder / INDEX
    if not index.exists():
        if (folder / ONE_FILE).exists():
            return [folder / ONE_FILE]
        others = [f.name for f in list_folder(folder) if f.name.endswith(PYTORCH_SUFFIXES)]
        hint = (
            f"; {others[0]} is in PyTorch's format, which can run code when it is opened: load it "
            "with transformers and save it again as safetensors"
            if others
            else ""
        )
        raise ValueError(f"{folder}: there is neither {ONE_FILE} nor {INDEX}{hint}")
    return shards_of(index)


def shards_of(index: Any) -> list[Any]:
    """The files that an index names; raises ``ValueError`` if one is missing."""
    folder = index.parent
    names = sorted(set(read_weight_map(index).values()))
    for name in names:
        if not (folder / name).exists():
            raise ValueError(
                f"{index}: it names {printable(name)}, which is not in the folder; copy it too"
            )
    return [folder / name for name in names]


def list_tensors(files: Iterable[Any], index: Any = None) -> list[tuple[str, Place]]:
    """Lists the tensors in these files by name.

    Of the copies of a tensor in several files, only the one that ``index`` assigns is listed.
    """
    headers = {file: read_header(file) for file in files}
    weight_map = {} if index is None else read_weight_map(index)
    assigned = {
        name
        for file, header in headers.items()
        for name in header
        if weight_map.get(name) == file.name
    }
    return [
        (name, Place(file, entry))
        for file, header in headers.items()
        for name, entry in header.items()
        if name not in assigned or weight_map[name] == file.name
    ]


def parse_weights_name(name: str) -> WeightsName | None:
    """Parses the name of a ``safetensors`` file or of an index; returns None for other files."""
    if found := _INDEX_NAME.fullmatch(name):
        return WeightsName(found[1], found[2] or found[3], is_index=True)
    if found := _FILE_NAME.fullmatch(_SHARD_NUMBER.sub("", name)):
        return WeightsName(found[1], found[2])
    return None


def list_entry_files(names: Iterable[str]) -> dict[str, WeightsName]:
    """Returns the entry files among the names in a folder, with their meanings."""
    parsed = {x: parse_weights_name(x) for x in names if not _SHARD_NUMBER.search(x)}
    return {name: meaning for name, meaning in parsed.items() if meaning is not None}


def choose_entry_file(names: Collection[str]) -> str | None:
    """Returns the entry file that a library would read, or None if there is no clear choice.

    Weights without a variant are preferred to their variants, and an index to a single file.
    """
    entries = list_entry_files(names)
    stems = {x.stem for x in entries.values()}
    candidates = [stem for stem in LIBRARY_STEMS if stem in stems] or list(stems)
    if not candidates or (len(stems) > 1 and candidates[0] not in LIBRARY_STEMS):
        return None
    entries = {name: x for name, x in entries.items() if x.stem == candidates[0]}
    variants = {x.variant for x in entries.values()}
    if None in variants:
        entries = {name: x for name, x in entries.items() if x.variant is None}
    elif len(variants) > 1:
        return None
    return max(sorted(entries), key=lambda name: entries[name].is_index)
