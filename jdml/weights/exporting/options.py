"""The arguments that ``jdml.export`` and ``Trainer.export`` share."""

import dataclasses
import json
import os
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

import numpy as np
from jax.typing import DTypeLike

from jdml._checks import refuse
from jdml.runtime import storage
from jdml.runtime.warn import warn_once_per_job
from jdml.runtime.warning_categories import WeightsWarning
from jdml.weights.exporting.dtypes import FLOATS
from jdml.weights.loading.opening import SourceLocation
from jdml.weights.translation import (
    NameSelector,
    Rename,
    TensorTranslation,
    apply_substitutions,
    check_names,
    check_rename,
    selects,
)

_OTHER_FORMATS = (".pt", ".pth", ".bin", ".npz", ".pkl", ".msgpack", ".h5", ".gguf", ".onnx")


@dataclasses.dataclass(frozen=True)
class ExportOptions:
    """The validated options for exporting a model in the format of a pretrained source.

    Attributes:
      like: The source whose names, layouts and dtypes to use. If None, the model's names are used,
        and only ``dtype`` may be set.
      translation: The arguments with which the source is loaded, which the export inverts.
      new_names: Renames the model's weights that the source lacks.
      drop: Selects tensors to leave out of the file.
      config: Fields to override in the copy of the source's ``config.json``.
      dtype: The dtype of the exported floats.
    """

    like: SourceLocation | None
    translation: TensorTranslation
    new_names: Rename | None
    drop: NameSelector | None
    config: Mapping[str, Any] | None
    dtype: DTypeLike | None

    def __post_init__(self) -> None:
        check_rename("export", "new_names", self.new_names)
        check_names("export", "drop", self.drop)
        if self.config is not None and not _is_json_object(self.config):
            refuse("export", "config", self.config, "a dict of fields for config.json")
        if self.dtype is not None and self.dtype not in list(map(np.dtype, FLOATS)):
            refuse("export", "dtype", self.dtype, f"one of {', '.join(FLOATS)}")
        given = {
            x: getattr(self.translation, x)
            for x in ("rename", "skip", "stack", "split", "transpose", "reshape", "grow")
        }
        given |= {"new_names": self.new_names, "drop": self.drop, "config": self.config}
        if self.like is None and (options := [x for x in given if given[x] is not None]):
            raise ValueError(
                f"export: {options[0]}= relates the model to a source; give like=, with the source "
                "that load has read."
            )

    def gives_new_name(self, name: str) -> bool:
        """Checks whether ``new_names`` changes a name, or confirms it by a pattern."""
        if callable(self.new_names):
            return self.new_names(name) != name
        return selects(list(self.new_names or ()), [name])

    def spells(self, text: str) -> bool:
        """Checks whether a replacement of ``new_names`` contains the text."""
        replacements = () if callable(self.new_names) else (self.new_names or {}).values()
        return any(text in x for x in replacements if isinstance(x, str))

    def find_unused_new_name(self, names: Collection[str]) -> str | None:
        """Returns the ``repr`` of the first pattern of ``new_names`` that matches none of these.

        The result is None if all match, and empty for a function that changes no name.
        """
        if callable(self.new_names):
            return None if any(map(self.gives_new_name, names)) else ""
        current = list(names)
        for pattern, replacement in (self.new_names or {}).items():
            if not selects(pattern, current):
                return repr(pattern)
            current = [apply_substitutions({pattern: replacement}, name) for name in current]
        return None


def as_destination(path: Any) -> Path:
    """Converts the ``path`` of an export to a path on a disk or in a bucket."""
    if not isinstance(path, str | os.PathLike):
        raise ValueError(
            f"export: the path is a {type(path).__name__}; expected a folder, or a file such as "
            "'model.safetensors'."
        )
    destination = storage.as_path(path).expanduser()
    if destination.suffix in _OTHER_FORMATS:
        warn_once_per_job(
            f"export: only safetensors can be written, so {destination.name!r} becomes a folder "
            f"with such a file. For a single file, name it '{destination.stem}.safetensors'.",
            WeightsWarning,
        )
    return destination


def _is_json_object(x: Any) -> bool:
    try:
        return isinstance(x, Mapping) and bool(json.dumps(dict(x)))
    except TypeError:
        return False
