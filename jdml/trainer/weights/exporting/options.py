"""The arguments of ``Trainer.export``."""

import dataclasses
import json
from collections.abc import Mapping
from typing import Any

from jdml._checks import refuse
from jdml.trainer.weights.loading.opening import SourceLocation
from jdml.trainer.weights.translation import (
    NameSelector,
    Rename,
    TensorTranslation,
    check_names,
    check_rename,
)


@dataclasses.dataclass(frozen=True)
class ExportOptions:
    """The source that an export is to be like, if any, and how it differs from the model."""

    like: SourceLocation | None
    translation: TensorTranslation
    new_names: Rename | None
    drop: NameSelector | None
    config: Mapping[str, Any] | None

    def __post_init__(self) -> None:
        check_rename("export", "new_names", self.new_names)
        check_names("export", "drop", self.drop)
        if self.config is not None and not _is_json_object(self.config):
            refuse("export", "config", self.config, "a dict of fields for config.json")
        given = {
            x: getattr(self.translation, x) for x in ("rename", "skip", "transpose", "reshape")
        }
        given |= {"new_names": self.new_names, "drop": self.drop, "config": self.config}
        if self.like is None and (options := [x for x in given if given[x] is not None]):
            raise ValueError(
                f"export: {options[0]}= relates the model to a source; give like=, with the source "
                "that load has read."
            )


def _is_json_object(x: Any) -> bool:
    try:
        return isinstance(x, Mapping) and bool(json.dumps(dict(x)))
    except TypeError:
        return False
