"""A folder in Hugging Face's format: ``config.json``, and tensors in one or several files."""

import json
import math
from typing import Any, NamedTuple

import numpy as np

from jdml.runtime.storage import list_folder, scheme_of
from jdml.weight_files.safetensors import Entry, fetch_slice, read_slice

CONFIG, ONE_FILE, INDEX = "config.json", "model.safetensors", "model.safetensors.index.json"
PYTORCH_SUFFIXES = (".bin", ".pt", ".pth")

MODEL, ABOUT, SPECIAL = "tokenizer.json", "tokenizer_config.json", "special_tokens_map.json"
TEMPLATE, GENERATION = "chat_template.jinja", "generation_config.json"
CHAT_FILES = (MODEL, ABOUT, SPECIAL, TEMPLATE, GENERATION)
# Only an export needs these. llama.cpp converts Gemma and Mistral from the first; the others belong
# to a vision or audio part.
EXPORTED_FILES = (
    "tokenizer.model",
    "chat_template.json",
    "preprocessor_config.json",
    "processor_config.json",
    "video_preprocessor_config.json",
)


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
        if scheme_of(self.path):
            return fetch_slice(self.path, self.entry, shape, index)
        with self.path.open("rb") as file:
            return read_slice(file, self.entry, shape, index)


def read_json(path: Any) -> dict[str, Any]:
    """Reads a JSON object from a file.

    Raises:
      ValueError: the file has no JSON object; names the file.
    """
    try:
        found = json.loads(path.read_text("utf-8"))
    except ValueError as error:
        raise ValueError(f"{path}: not valid JSON ({error})") from None
    if not isinstance(found, dict):
        raise ValueError(f"{path}: expected a JSON object, got {type(found).__name__}")
    return found


def parse_json(data: bytes) -> dict[str, Any]:
    """Parses a JSON object; returns an empty dict if the data is anything else."""
    try:
        fields = json.loads(data)
    except ValueError:
        return {}
    return fields if isinstance(fields, dict) else {}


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
    names = sorted(set(read_json(index).get("weight_map", {}).values()))
    if not names:
        raise ValueError(f"{index}: its weight_map names no files")
    for name in names:
        if "/" in name or "\\" in name or name in ("", ".", ".."):
            raise ValueError(f"{index}: {name!r} is not the name of a file in this folder")
        if not (folder / name).exists():
            raise ValueError(f"{index}: it names {name}, which is not in the folder; copy it too")
    return [folder / name for name in names]
