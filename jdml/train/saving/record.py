"""Encodes a checkpoint's metadata record, and compares it with the run that restores it.

The record is a JSON file beside the arrays, so a wrong checkpoint is rejected before any array is
read. It contains the format, the step, the configuration, the shape, dtype and checksum (digest) of
each leaf, and the small data that is saved with them (the position in the training data). It also
has a digest of itself, so that damage to the record is detected.
"""

import dataclasses
import hashlib
import json
from collections.abc import Collection, Mapping
from typing import Any

from jdml._checks import abridged
from jdml.migrations.checkpoints import is_former_default
from jdml.runtime import bounded_json

FORMAT = "jdml.checkpoint.1"
RECORD_FILE = "record.json"

Json = dict[str, Any]

_MAX_LISTED = 8


def seal(record: Json) -> Json:
    """Wraps the record together with a digest of its JSON text."""
    return {"record": record, "digest": _digest(record)}


def unseal(text: bytes) -> Json:
    """Parses a sealed record from a file's bytes, verifies its digest, and returns it.

    Raises:
      ValueError: the text is damaged or has another format. The message says which.
    """
    try:
        sealed = bounded_json.parse(text, RECORD_FILE)
        record, digest = sealed["record"], sealed["digest"]
        intact = isinstance(record, dict) and _digest(record) == digest
    except (ValueError, KeyError, TypeError) as error:
        raise ValueError(f"its record cannot be read ({error})") from error
    if not intact:
        raise ValueError("its record is damaged: the digest does not match the text")
    if record.get("format") != FORMAT:
        raise ValueError(f"its format is {record.get('format')!r}; this version reads {FORMAT!r}")
    return dict(record)


def config_to_json(config: Any) -> Json | None:
    """Converts a configuration to plain JSON values, equal to those that are read back.

    Args:
      config: Mapping or dataclass, possibly nested. Values that JSON cannot represent are converted
        by ``str``.
    """
    if config is None:
        return None
    if dataclasses.is_dataclass(config) and not isinstance(config, type):
        config = dataclasses.asdict(config)
    if not isinstance(config, Mapping):
        raise ValueError(
            f"config must be a mapping or a dataclass instance, got {type(config).__name__}."
        )
    return _as_json(config)


def _as_json(values: Mapping[str, Any]) -> Json:
    def encode(value: Any) -> Any:
        if dataclasses.is_dataclass(value) and not isinstance(value, type):
            return dataclasses.asdict(value)
        return str(value)

    return dict(json.loads(json.dumps(dict(values), default=encode)))


def format_config(config: Any) -> list[str]:
    """Returns ``"model.num_layers: 4"`` for every value."""
    return [f"{key}: {value!r}" for key, value in _flatten(config or {}).items()]


def fill_defaults(saved: Json, given: Json, dataclass: Any) -> Json:
    """Returns the saved configuration, with defaults for fields that were added after it was saved.

    Args:
      saved: The configuration in the checkpoint.
      given: The current configuration, from :func:`config_to_json`. Fields that it lacks are not
        added.
      dataclass: The dataclass instance from which ``given`` was made; it defines the defaults.
        Or a mapping from names to defaults, and to such instances for nested fields.
    """
    if isinstance(dataclass, Mapping):
        full = _as_json({name: dataclass[name] for name in given if name in dataclass})
        for name, value in saved.items():
            is_nested = isinstance(value, dict) and isinstance(given.get(name), dict)
            full[name] = (
                fill_defaults(value, given[name], dataclass.get(name)) if is_nested else value
            )
        return full
    if not dataclasses.is_dataclass(dataclass):
        return saved
    full = dict(saved)
    for field in dataclasses.fields(dataclass):
        name = field.name
        if is_former_default(dataclass, name, saved.get(name)):
            if given.get(name) == field.default:
                full[name] = given[name]
            continue
        if name in saved and isinstance(saved[name], dict) and isinstance(given.get(name), dict):
            full[name] = fill_defaults(saved[name], given[name], getattr(dataclass, name))
        elif name in given and name not in saved:
            if field.default_factory is not dataclasses.MISSING:
                full |= _as_json({name: field.default_factory()})
            elif field.default is not dataclasses.MISSING:
                full |= _as_json({name: field.default})
    return full


def config_differences(
    saved: Json | None, given: Json, may_change: Collection[str] = ()
) -> list[str]:
    """Returns a line like ``"model.num_layers: saved 4, given 6"`` for each key that differs."""
    old, new = _flatten(saved or {}), _flatten(given)
    ignored = tuple(f"{name}." for name in may_change)  # a key, and all keys within it
    lines = []
    for key in sorted({*old, *new}):
        before, now = (repr(flat[key]) if key in flat else "(nothing)" for flat in (old, new))
        # Comparing reprs makes NaN equal NaN, and comparing values makes 1 equal 1.0.
        is_equal = before == now or (key in old and key in new and old[key] == new[key])
        if not is_equal and not f"{key}.".startswith(ignored):
            lines.append(f"{key}: saved {before}, given {now}")
    return lines


def leaf_differences(saved: Json, given: Json) -> list[str]:
    """Describes leaves that are missing, unexpected, or have another shape or dtype.

    Args:
      saved: ``{path: {"shape": [...], "dtype": ...}}`` of the checkpoint.
      given: The same for the state to be restored.
    """
    old, new = (
        {p: f"{x['dtype']}{x['shape']}" for p, x in infos.items()} for infos in (saved, given)
    )
    return [
        *(f"leaf {p!r}: saved {old[p]}, given {x}" for p, x in new.items() if old.get(p, x) != x),
        *(f"leaf {p!r} ({x}) is not in the checkpoint" for p, x in new.items() if p not in old),
        *(f"leaf {p!r} ({x}) is only in the checkpoint" for p, x in old.items() if p not in new),
    ]


def digest_differences(one: Json, other: Json) -> list[str]:
    """Returns the paths in the first record whose arrays have other values in the second."""
    upper, other_upper = one["upper_digests"], other["upper_digests"]
    return [
        path
        for path, digest in one["digests"].items()
        if digest != other["digests"].get(path)
        or (path in upper and upper[path] != other_upper.get(path, upper[path]))
    ]


def format_list(differences: list[str]) -> str:
    """Formats differences one per line. A long list is truncated, with a count of the rest."""
    return "\n  " + abridged(differences, _MAX_LISTED, "\n  ")


def _digest(record: Json) -> str:
    text = json.dumps(record, sort_keys=True)
    return hashlib.blake2b(text.encode(), digest_size=16).hexdigest()


def _flatten(config: Any, prefix: str = "") -> Json:
    if not isinstance(config, dict) or not config:
        return {prefix: config} if prefix else {}
    flat: Json = {}
    for key, value in config.items():
        flat |= _flatten(value, f"{prefix}.{key}" if prefix else str(key))
    return flat
