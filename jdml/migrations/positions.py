"""Migrates the saved position of a data loader."""

from collections.abc import Mapping
from typing import Any


def migrate_loader_position(position: Mapping[str, Any]) -> Mapping[str, Any]:
    """Returns today's form of a position, with the entries that restoring it needs.

    Up to jdml 0.6 it has no count of examples and no fingerprints of batches, so the loader cannot
    be compared with the saved one. Up to 0.3 it has no count of batches either.
    """
    if position.get("format") != "jdml.loader.1":
        return position
    entries = []
    for entry in position["processes"]:
        num_batches = entry.get("batches", 0)
        counts = {"batches": num_batches, "examples": num_batches * entry["rows"], "length": 0}
        entries.append(counts | {"first": None, "size_varies": False} | entry)
    return {**position, "format": "jdml.loader.2", "processes": entries}
