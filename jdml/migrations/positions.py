"""Migrates the saved position of a data loader."""

from collections.abc import Mapping
from typing import Any


def migrate_loader_position(position: Mapping[str, Any]) -> Mapping[str, Any]:
    """Returns today's form of a position, with the entries that restoring it needs.

    Up to jdml 0.6 it has no count of examples and no fingerprints of batches, so the loader cannot
    be compared with the saved one. Up to 0.3 it has no count of batches either. Later releases up
    to 0.10 wrote None as ``size_varies`` while they continued such a run.
    """
    if position.get("format") not in ("jdml.loader.1", "jdml.loader.2"):
        return position
    entries = []
    for entry in position["processes"]:
        num_batches = entry.get("batches", 0)
        counts = {"batches": num_batches, "examples": num_batches * entry["rows"], "length": 0}
        size_varies = bool(entry.get("size_varies"))
        entries.append(counts | {"first": None} | entry | {"size_varies": size_varies})
    return {**position, "format": "jdml.loader.2", "processes": entries}
