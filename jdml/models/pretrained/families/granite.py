"""Converts the Hugging Face configuration of Granite: Llama with four constant multipliers."""

from typing import Any

from jdml.models.pretrained.families.family import Family
from jdml.models.pretrained.families.llama import read_llama, write_llama
from jdml.models.pretrained.fields import Fields
from jdml.models.transformer.config import TransformerConfig
from jdml.models.transformer.variants import Multipliers


def _read(f: Fields) -> dict[str, Any]:
    multipliers = Multipliers(
        embedding=f.take("embedding_multiplier", 1.0),
        residual=f.take("residual_multiplier", 1.0),
        logits=1 / f.take("logits_scaling", 1.0),
    )
    scale = f.take("attention_multiplier", 1.0)
    return read_llama(f) | {"multipliers": multipliers, "attention_scale": scale}


def _write(c: TransformerConfig) -> dict[str, Any]:
    return write_llama(c) | {
        "embedding_multiplier": c.multipliers.embedding,
        "residual_multiplier": c.multipliers.residual,
        "logits_scaling": 1 / c.multipliers.logits,
        "attention_multiplier": c.attention_scale or c.head_dim**-0.5,
    }


GRANITE = Family(
    "granite", "GraniteForCausalLM", _read, _write, defaults={"max_position_embeddings": 2048}
)
