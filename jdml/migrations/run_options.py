"""Migrates what ``jdml train`` and ``jdml finetune`` store of a run's options and results."""

import dataclasses
from collections.abc import Mapping
from typing import Any

Key = tuple[str, ...]

_HEADER = "# All options of a run of jdml "
_HOLDOUT_OF_0_1 = 0.05
_ISLAND_DEFAULTS_OF_0_1: dict[Key, Any] = {("islands", "every"): 30, ("islands", "rule"): "local"}
_OPEN_SIZES_OF_0_1: dict[Key, Any] = {
    ("mesh", axis): 1 for axis in ("fsdp", "stage", "seq", "expert")
}


def list_open_options(text: str, values: Mapping[Key, Any]) -> list[Key]:
    """Returns the options that a ``config.yaml`` sets, although its run left them open.

    Args:
      text: The file's text.
      values: The options that it sets, by path.
    """
    defaults: dict[Key, Any] = {}
    if text.startswith(f"{_HEADER}0.1.") and values.get(("mesh", "auto")):
        defaults |= _OPEN_SIZES_OF_0_1
    # Later releases copied these when they resumed a run from its file.
    if text.startswith(_HEADER) and values.get(("islands", "store"), "") is None:
        defaults |= _ISLAND_DEFAULTS_OF_0_1
    return [key for key, default in defaults.items() if values.get(key) == default]


def infer_metadata(record: Mapping[str, Any], defaults: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the fields of ``RunMetadata`` for a checkpoint of 0.1, which had fixed defaults."""
    config = record["config"] or {}
    data = record["data"] or {}
    dtype = (config.get("model") or {}).get("dtype")
    saved = {"steps": config.get("steps"), "dtype": dtype, "model.dtype": dtype}
    saved |= {name: data.get(name) for name in ("batch", "seq_len")}
    saved |= {f"schedule.{name}": x for name, x in config.get("schedule", {}).items()}
    values = dict(defaults)
    values |= {name: x for name, x in saved.items() if name in values and x is not None}
    if config.get("holdout", _HOLDOUT_OF_0_1) != _HOLDOUT_OF_0_1:
        values["holdout"] = config["holdout"]
    return {"options": values | {"mesh.model": 0}, "rules": 1}


def migrate_options(given: Any, recorded: Mapping[str, Any], max_length: int) -> Any:
    """Returns the user's options as they resume a run.

    ``recorded`` and ``max_length`` are ``options`` and ``max_length`` of the run's ``RunMetadata``.
    """
    # The config.yaml of 0.1 has a holdout also where a validation split was used.
    if "holdout" not in recorded and given.holdout == _HOLDOUT_OF_0_1:
        given = dataclasses.replace(given, holdout=type(given).holdout)
    # 0.1 read some rows as shorter documents, which must not stop its runs now.
    if given.fine_tuning and not max_length and given.long == "refuse":
        given = dataclasses.replace(given, long="drop")
    return given


def uses_adapter_template(rules: int) -> bool:
    """Whether a run with this ``RunMetadata.rules`` took the chat template of its ``--adapter``."""
    return rules > 1


def has_seed_per_island(spec: Mapping[str, Any]) -> bool:
    """Whether each island of a job shuffles its data with a seed of its own."""
    return spec.get("format") == "jdml.islands.1"


def migrate_result(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Returns today's form of the record in a saved model.

    At first, ``jdml islands export`` did not set ``is_export``. Its records have no step.
    """
    is_export = fields["is_export"] or fields["step"] is None
    return {"privacy": None, "seq_len": None, **fields, "is_export": is_export}
