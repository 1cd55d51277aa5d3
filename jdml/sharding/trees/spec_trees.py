"""Edits, saves and loads pytrees of specs."""

import difflib
import json
import os
import re
from collections.abc import Mapping

import jax
from jax.sharding import PartitionSpec as P

from jdml._typing import PyTree
from jdml.runtime import bounded_json
from jdml.runtime.storage import replace_text
from jdml.sharding.paths import as_pytree, broadcast_specs, leaves_with_paths

FORMAT = "jdml.specs.1"


def replace_specs(specs: PyTree, changes: Mapping[str, P]) -> PyTree:
    """Replaces specs by path, as in ``replace_specs(specs, {"head/kernel": P()})``.

    Args:
      specs: A tree of ``PartitionSpec``.
      changes: Regular expression → spec. It is searched for in each path; the first match wins.

    Raises:
      ValueError: an expression changes no spec; the message offers the nearest paths.
    """
    by_path = dict(leaves_with_paths(specs))
    remaining = list(by_path)
    for pattern, spec in changes.items():
        if not isinstance(spec, P):
            raise ValueError(f"replace_specs: {pattern!r} maps to {spec!r}; expected a jax.P(...)")
        matched = [path for path in remaining if re.search(pattern, path)]
        if not matched:
            nearest = difflib.get_close_matches(pattern, by_path, cutoff=0)
            raise ValueError(
                f"replace_specs: {pattern!r} matches no further path; the nearest are "
                f"{', '.join(nearest)}"
            )
        by_path |= dict.fromkeys(matched, spec)
        remaining = [path for path in remaining if path not in matched]
    return jax.tree.unflatten(jax.tree.structure(specs), by_path.values())


def save_specs(specs: PyTree, file: str | os.PathLike[str]) -> None:
    """Writes a tree of specs as JSON, with one line for each path, which you may edit."""
    lines = [
        f"{json.dumps(path)}: {json.dumps([*spec])}" for path, spec in leaves_with_paths(specs)
    ]
    body = ",\n  ".join(lines)
    replace_text(file, f'{{"format": "{FORMAT}", "specs": {{\n  {body}\n}}}}\n')


def load_specs(file: str | os.PathLike[str], params: PyTree) -> PyTree:
    """Reads what :func:`save_specs` wrote, with the structure of ``params``; shapes suffice.

    Raises:
      ValueError: the file has a different format, or its paths do not match ``params``.
    """
    try:
        stored = bounded_json.parse(bounded_json.read_bytes(file), "its content")
        if stored["format"] != FORMAT:
            raise ValueError(f"its format is {stored['format']!r}")
        by_path = {path: _parse_spec(entries) for path, entries in stored["specs"].items()}
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise ValueError(
            f"load_specs: {file} is not a file of the format {FORMAT} ({error}); "
            "save_specs writes one"
        ) from None
    params = as_pytree(params)
    return jax.tree.unflatten(
        jax.tree.structure(params), broadcast_specs(by_path, params, what=str(file))
    )


def _parse_spec(entries: list[str | list[str] | None]) -> P:
    if not isinstance(entries, list) or not all(map(_is_entry, entries)):
        raise ValueError(f"{entries!r} is not a list of axes")
    return P(*(tuple(entry) if isinstance(entry, list) else entry for entry in entries))


def _is_entry(entry: object) -> bool:
    axes = entry if isinstance(entry, list) else [entry]
    return entry is None or all(isinstance(axis, str) for axis in axes)
