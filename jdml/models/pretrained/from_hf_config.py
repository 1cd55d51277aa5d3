"""Converts a ``config.json`` to a :class:`TransformerConfig`, by the rules of its family.

Missing fields have the defaults of ``transformers``.
"""

import dataclasses
from collections.abc import Mapping
from typing import Any

from jdml.models.pretrained.families import FAMILIES
from jdml.models.pretrained.fields import Fields
from jdml.models.transformer.config import TransformerConfig


def read_config(
    raw: Mapping[str, Any], where: str, ignore: tuple[str, ...] | None = ()
) -> tuple[str, TransformerConfig]:
    """Returns the family (``model_type``) and the configuration of a model.

    Args:
      raw: the fields of ``config.json``. Of a model for images and text only the text part is read.
      where: the file, for error messages.
      ignore: unknown fields that do not affect the output; None for all of them.

    Raises:
      ValueError: the family is unknown, or a field is missing or has an unsupported value. The
        message names the file and the field.
    """
    family = raw.get("model_type")
    # Maps the type of a multimodal model to the family of its text decoder.
    text_families = {entry.part_of: name for name, entry in FAMILIES.items() if entry.part_of}
    if family in text_families and "text_config" in raw:
        text = raw["text_config"]
        family = (
            text.get("model_type") if text.get("model_type") in FAMILIES else text_families[family]
        )
        # These two apply to the whole model.
        outer = ("quantization_config", "tie_word_embeddings")
        raw = {name: raw[name] for name in outer if raw.get(name) is not None} | text
    if family == "mistral" and len(set(raw.get("layer_types") or ())) > 1:
        family = "ministral"  # as in ``transformers``
    if family not in FAMILIES:
        raise ValueError(
            f"{where}: model_type={family!r} is not supported; expected one of "
            f"{', '.join([*FAMILIES, *text_families])}"
        )
    if raw.get("quantization_config") and not (ignore is None or "quantization_config" in ignore):
        raise ValueError(
            f"{where}: jdml cannot read weights that were published quantized "
            "(quantization_config). Use the unquantized model; --frozen-dtype nf4 or int8 "
            "quantizes it while it loads."
        )
    fields = Fields(raw, where, FAMILIES[family].defaults)
    settings = FAMILIES[family].read(fields)
    if ignore is not None:
        fields.finish(ignore)
    return family, normal(TransformerConfig(**settings))


def normal(config: TransformerConfig) -> TransformerConfig:
    """The normal form of a configuration.

    Unused window, RoPE and routing fields are reset to fixed values, and equivalent values are
    replaced by a single one. Two models with the same normal form and parameters have the same
    logits.
    """
    c = config
    has_window, is_rotary = any(c.has_window), c.positions == "rotary"
    changes: dict[str, Any] = {
        "attention_bias": None if c.biases == ("all" if c.bias else "none") else c.biases,
        "window": c.window if has_window else None,
        "window_layers": pattern(c.has_window) if has_window else (True,),
        "rope_layers": pattern(c.of_layers("rope_layers")) if is_rotary else (True,),
    }
    if c.delta is not None:
        delta = dataclasses.replace(c.delta, layers=pattern(c.has_delta))
        changes["delta"] = delta if any(c.has_delta) else None
    heads = c.global_heads
    if c.attention_scale == c.head_dim**-0.5 and (heads is None or heads.head_dim == c.head_dim):
        changes["attention_scale"] = None
    if not is_rotary or not any(c.of_layers("rope_layers")):
        changes |= {"rope_base": 10_000.0, "rope_scaling": None, "window_rope_base": None}
    elif not has_window or (c.window_rope_base == c.rope_base and c.rope_scaling is None):
        changes["window_rope_base"] = None
    if c.num_experts is None:
        changes |= {"experts_per_token": 2, "router": "top_k_then_softmax"}
    return dataclasses.replace(c, **changes)


def pattern(layers: tuple[bool, ...]) -> tuple[bool, ...]:
    """The shortest tuple that gives ``layers`` when it is repeated."""
    for length in range(1, len(layers)):
        if all(x == layers[n % length] for n, x in enumerate(layers)):
            return layers[:length]
    return layers
