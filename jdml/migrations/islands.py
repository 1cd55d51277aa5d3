"""Migrates the JSON objects of the store formats ``jdml.islands.1`` and ``.2``.

In those formats every round updates all parts of the model, so its range of parts (``fragment``) is
the full range, and it counts as one pass over the model (``sweeps``). The stored bytes are not
rewritten; ``digest_format``, ``Record.format`` and ``PseudoGradient.digest`` determine how they are
verified.
"""

from typing import Any

Fields = dict[str, Any]

EARLIER_FORMATS = ("jdml.islands.1", "jdml.islands.2")


def hashes_all_elements(format: int) -> bool:
    """A first-format record contains its digest, which hashes the model and not its checksums."""
    return format == 1


def is_weighted_by_tokens(format: int) -> bool:
    """In a first-format record, a change's weight is exactly its share of the tokens."""
    return format == 1


def migrate_spec(fields: Fields) -> Fields:
    """Migrates the contents of ``run.json``."""
    sizes = {"part_bytes": 1 << 21, "even_parts": False, "object_size": 1 << 20}
    return {**sizes, "digest_format": 1, **fields}


def drop_later_defaults(model: Fields, defaults: Fields, rope_defaults: Fields) -> Fields:
    """Omits the fields of a model that the first stores lack, where they have their defaults."""

    def drop(fields: Fields, defaults: Fields, first_added: str) -> Fields:
        added = list(defaults)[list(defaults).index(first_added) :]
        return {name: x for name, x in fields.items() if name not in added or x != defaults[name]}

    model = drop(model, defaults, "parts")
    if model["rope_scaling"]:
        model["rope_scaling"] = drop(model["rope_scaling"], rope_defaults, "beta_fast")
    return model


def migrate_record(fields: Fields, spec: Fields, num_parts: int) -> Fields:
    """Migrates the record of a round."""
    format, round = fields.get("format", 1), fields["round"]
    if format == 1:  # all rounds had the same length and outer step
        every, rule = spec["every"], spec["rule"]
        fields = fields | {
            "format": 1,
            "step": min(round * every, spec["num_steps"]),
            "every": every,
            "rate": rule["rate"],
            "momentum": rule["momentum"],
            "mergers": [],
            "settled": {},
        }
    if format <= 2:
        fields = fields | {
            "changes": [migrate_change(x, num_parts) for x in fields["changes"]],
            "settled": {
                name: [life, number, "accepted" if is_accepted else "refused"]
                for name, (life, number, is_accepted) in fields["settled"].items()
            },
            "fragment": [0, num_parts],
            "next_fragment": [0, num_parts],
            "sweeps": round,
        }
    return fields


def migrate_change(fields: Fields, num_parts: int) -> Fields:
    """Migrates a weight update's metadata; its total norm is spread evenly over its parts."""
    if "parts" in fields:
        return fields
    norm = (fields.get("norm") or 0.0) / num_parts**0.5
    parts = [[number, fields["first"], norm] for number in range(num_parts)]
    return {"expires": [0, 0], "parts": parts} | fields


def migrate_heartbeat(fields: Fields) -> Fields:
    """Removes the obsolete fields of a heartbeat."""
    return {name: x for name, x in fields.items() if name not in ("calls", "change", "sending")}
