"""Writes the ``config.json`` of a decoder: the published one with changes, or a complete new one.

To find out whether a file describes a decoder, it is read again: the result must be the same
configuration.
"""

import copy
import dataclasses
from typing import Any

from jdml.models.pretrained.families import FAMILIES
from jdml.models.pretrained.from_hf_config import normal, read_config
from jdml.models.transformer.config import TransformerConfig

# Fields for computation and training, which a ``config.json`` does not have.
_NOT_WRITTEN = """
attention attention_block balance_weight capacity_factor dropout dtype flatten_tokens
importance_weight matmul remat seq_order unroll z_weight
"""


def write_config(config: TransformerConfig, family: str | None = None) -> tuple[str, dict]:
    """Returns the family and all fields of a new ``config.json``.

    Args:
      config: the configuration of the decoder. Its ``capacity_factor`` is left out, because
        ``transformers`` does not drop tokens.
      family: the ``model_type`` to try first.

    Raises:
      ValueError: no family supports the decoder; names the fields that the closest one does not
        support.
    """
    misfits = {}  # family → the decoder's settings that it cannot express
    for name in dict.fromkeys([*([family] if family else []), *FAMILIES]):
        raw = _fields(config, name)
        try:
            misfits[name] = _differences(config, read_config(raw, "config.json")[1])
        except ValueError, TypeError:
            continue
        if not misfits[name]:
            return name, raw
    nearest = min(misfits, key=lambda name: len(misfits[name]))
    raise ValueError(
        "save_pretrained: no model family of transformers supports this decoder; the nearest, "
        f"{nearest!r}, lacks {', '.join(misfits[nearest])}"
    )


def update_config(published: dict[str, Any], config: TransformerConfig) -> dict[str, Any]:
    """A published ``config.json``, with new values only where the decoder differs from it.

    Raises:
      ValueError: the family of the file does not support the decoder.
    """
    family, loaded = read_config(published, "config.json", ignore=None)
    before, after = _fields(loaded, family), _fields(config, family)
    changes = {name: x for name, x in after.items() if x != before.get(name)}
    text_config = published.get("text_config", published)
    # Rotary positions have several forms that override each other, and some of their defaults
    # depend on other fields. If they change, they are written anew.
    without_rope = {name: x for name, x in text_config.items() if not name.startswith("rope_")}
    # Try the minimal edit first, unless RoPE changed. The fallback also adds all generated fields
    # that the file lacks. The first attempt that reads back as `config` wins.
    attempts = [after | without_rope | changes]
    if not any(name.startswith("rope_") for name in changes):
        attempts.insert(0, text_config | changes)
    for fields in attempts:
        raw = copy.deepcopy(
            fields if text_config is published else published | {"text_config": fields}
        )
        if "tie_word_embeddings" in changes:  # a multimodal model has this field twice
            raw["tie_word_embeddings"] = config.tie_embeddings
        # ``auto_map`` names the publisher's Python files, which are not exported.
        raw.pop("auto_map", None)
        if not _differences(config, read_config(raw, "config.json", ignore=None)[1]):
            return raw
    raise ValueError(f"its family, {family!r}, does not support the changed configuration")


def set_field(raw: dict[str, Any], names: tuple[str, ...], value: Any) -> None:
    """Sets a field wherever the file has one of its names, or else adds it under all of them."""
    levels = raw, raw.get("text_config", {})
    places = [(level, name) for level in levels for name in names if name in level]
    for level, name in places or [(raw, name) for name in names]:
        level[name] = value


def _differences(wanted: TransformerConfig, other: TransformerConfig) -> list[str]:
    """The settings of ``wanted`` that change its output and that ``other`` lacks."""
    settings = _settings(other)
    return [f"{name}={x!r}" for name, x in _settings(wanted).items() if settings[name] != x]


def _settings(config: TransformerConfig) -> dict[str, Any]:
    """Returns the settings that a ``config.json`` stores, normalized for comparison."""
    fields = dataclasses.asdict(normal(config))
    for group in ("parts", "multipliers"):
        fields |= {f"{group}.{name}": value for name, value in fields.pop(group).items()}
    # Files store these two through formulas, whose inverses may differ in the last bit.
    for table, name in ((fields, "multipliers.logits"), (fields["rope_scaling"], "amplitude")):
        if table and table[name]:
            table[name] = float(f"{table[name]:.12g}")
    return {name: value for name, value in fields.items() if name not in _NOT_WRITTEN.split()}


def _fields(c: TransformerConfig, family: str) -> dict[str, Any]:
    """Returns all fields of a new ``config.json`` in the format of ``family``."""
    return {
        "architectures": [FAMILIES[family].architecture],
        "model_type": family,
        "vocab_size": c.vocab_size,
        "tie_word_embeddings": c.tie_embeddings,
        # Without explicit nulls, ``transformers`` takes the ids of the family's published
        # tokenizer.
        **dict.fromkeys(("bos_token_id", "eos_token_id", "pad_token_id")),
        **FAMILIES[family].write(c),
    }
