"""Converts config files and metadata from earlier jdml versions to the current format on read."""

import dataclasses
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from jdml.recipes.parse.overrides import Overrides
from jdml.recipes.parse.unset import as_given, auto_default

EARLIER_ISLAND_DEFAULTS = {"every": 30, "rule": "local"}
"""Version 0.1 wrote these into the ``config.yaml`` of runs without a store too."""

_HEADER_OF_0_1 = b"# All options of a run of jdml 0.1."
_HOLDOUT_OF_0_1 = 0.05
_PLANNED_SIZES = {("mesh", axis) for axis in ("fsdp", "stage", "seq", "expert")}


def config_entries(entries: Overrides, file: Path) -> Overrides:
    """Drops the axis sizes of 1 that version 0.1 wrote for axes left to ``--mesh.auto``."""
    auto = entries.get(("mesh", "auto"))
    if auto and auto.value and file.read_bytes().startswith(_HEADER_OF_0_1):
        return {key: x for key, x in entries.items() if key not in _PLANNED_SIZES or x.value != 1}
    return entries


def metadata_of_0_1(record: Mapping[str, Any], defaults: Mapping[str, Any]) -> dict[str, Any]:
    """The fields of ``RunMetadata`` for a checkpoint of version 0.1, which had fixed defaults."""
    config, data = record["config"] or {}, record["data"] or {}
    dtype = (config.get("model") or {}).get("dtype")
    saved = {"steps": config.get("steps"), "dtype": dtype, "model.dtype": dtype}
    saved |= {name: data.get(name) for name in ("batch", "seq_len")}
    saved |= {f"schedule.{name}": x for name, x in config.get("schedule", {}).items()}
    values = {name: as_given(x) for name, x in defaults.items()}
    values |= {name: x for name, x in saved.items() if name in values and x is not None}
    if config.get("holdout", _HOLDOUT_OF_0_1) != _HOLDOUT_OF_0_1:
        values["holdout"] = config["holdout"]
    return {"options": values | {"mesh.model": 0}}


def result_fields(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Upgrades the provenance record of a saved model.

    Early versions of ``jdml islands export`` did not set ``is_export``. Their records are
    recognized by the missing step.
    """
    is_export = fields["is_export"] or fields["step"] is None
    return {"privacy": None, "seq_len": None, **fields, "is_export": is_export}


def options_of_run(given: Any, recorded: Mapping[str, Any], max_length: int) -> Any:
    """Adjusts the user's options so that a run of an earlier version can resume.

    ``recorded`` and ``max_length`` are ``options`` and ``max_length`` of the run's ``RunMetadata``.
    """
    # The config.yaml of version 0.1 has a holdout also where a validation split was used.
    if "holdout" not in recorded and given.holdout == _HOLDOUT_OF_0_1:
        given = dataclasses.replace(given, holdout=auto_default(_HOLDOUT_OF_0_1))
    # Version 0.1 read some rows as shorter documents, which must not stop its runs now.
    if given.fine_tuning and not max_length and given.long == "refuse":
        given = dataclasses.replace(given, long="drop")
    return given
