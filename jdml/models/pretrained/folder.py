"""Reads a decoder's checkpoint from a Hugging Face folder, under canonical tensor names.

Checkpoints prefix their tensor names differently, for example inside a multimodal model. Callers
always use the names of a standalone causal language model, such as ``model.embed_tokens.weight``.
"""

import re
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import numpy as np

from jdml.runtime.storage import as_epath, scheme_of
from jdml.weight_files.folder import CONFIG, INDEX, Place, list_tensors, read_json, weight_files
from jdml.weight_files.safetensors import FLOATS

HEAD = "lm_head.weight"

# Pairs of (canonical prefix, prefix in the files), for standalone and multimodal models.
_PREFIXES: tuple[tuple[str, str], ...] = (
    ("", ""),
    ("model.", ""),
    ("transformer.", ""),
    ("", "language_model."),
    ("model.", "model.language_model."),
)
OTHER_MEDIA = re.compile(
    r"\b(vision_tower|multi_modal_projector|audio_tower|embed_vision|embed_audio|vision_embedder"
    r"|visual|mtp)\."
)
"""The modules of a larger model that are not its text part; ``mtp`` is for speculative decoding."""
_CONSTANTS = re.compile(r"rotary_emb\.inv_freq$|\.attn\.(masked_)?bias$")  # in old files


@dataclass(frozen=True)
class Folder:
    """An opened checkpoint folder; create it with ``open_folder``.

    Attributes:
      config: the fields of ``config.json``.
      where: the path of that file, for error messages.
      places: the location of each tensor, by its name in the files.
      stored_name: maps a canonical tensor name to its name in the files.
    """

    config: dict[str, Any]
    where: str
    places: dict[str, Place]
    stored_name: Callable[[str], str]

    @property
    def is_in_bucket(self) -> bool:
        """Whether each ``read`` is a network request."""
        return scheme_of(self.where) is not None

    def shape(self, name: str) -> tuple[int, ...] | None:
        """Returns a tensor's shape, or None if absent; raises ``ValueError`` if it is quantized."""
        place = self.places.get(self.stored_name(name))
        if place is not None and place.entry.dtype not in FLOATS:
            raise ValueError(
                f"{place.path}: {name} is of dtype {place.entry.dtype}; expected one of "
                f"{', '.join(FLOATS)}: quantized weights are not supported"
            )
        return None if place is None else place.entry.shape

    def dtype(self, name: str) -> str:
        """The dtype of ``save_pretrained`` that is nearest to that of a tensor."""
        narrow = {"BF16": "bfloat16", "F16": "float16"}
        return narrow.get(self.places[self.stored_name(name)].entry.dtype, "float32")

    def read(self, name: str, split: tuple[int, ...], index: tuple[slice, ...]) -> np.ndarray:
        """Reads a part of a tensor after reshaping it to ``split``."""
        return self.places[self.stored_name(name)].read_part(split, index)

    def rest(self, used: set[str]) -> list[str]:
        """Names of all parameters that are not in ``used``."""
        stored = {self.stored_name(name) for name in used}
        return [
            name
            for name in sorted(self.places)
            if name not in stored and not _CONSTANTS.search(name)
        ]


def open_folder(path: Any) -> Folder:
    """Opens a folder: reads its configuration, and finds the file of each tensor.

    Args:
      path: the folder, on a disk or in a bucket (``gs://…``).

    Raises:
      ValueError: a file is missing, truncated or in another format; names the file.
    """
    folder = as_epath(path)
    if not folder.is_dir():
        raise ValueError(f"{folder}: there is no such folder; expected one with {CONFIG}")
    if not (folder / CONFIG).exists():
        raise ValueError(f"{folder}: there is no {CONFIG}, which describes the model")
    config = read_json(folder / CONFIG)
    index = folder / INDEX if (folder / INDEX).exists() else None
    places = dict(list_tensors(weight_files(folder), index))
    return Folder(config, str(folder / CONFIG), places, _make_name_mapping(places))


def _make_name_mapping(places: dict[str, Place]) -> Callable[[str], str]:
    """Returns a function from the canonical tensor names to those in these files."""
    # Detect the prefix by the name under which the embedding table is stored.
    tables = ("model.embed_tokens.weight", "transformer.wte.weight")
    for canonical, stored in _PREFIXES:
        if any(
            name.startswith(canonical) and stored + name[len(canonical) :] in places
            for name in tables
        ):
            break
    else:
        canonical = stored = ""

    def stored_name(name: str) -> str:
        return stored + name[len(canonical) :] if name.startswith(canonical) else name

    return stored_name
