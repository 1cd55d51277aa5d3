"""Looks up how a published model arranges the parts of a fused tensor.

Names and shapes do not show it: GPT-2 stores all queries, then all keys, then all values, while
GPT-NeoX stores the query, key and value of one head after another. The layouts here are those of
the modeling code in ``transformers``. For any other tensor, the proposal asks the user.
"""

import re
from collections.abc import Mapping
from typing import Any

from jdml._checks import is_int
from jdml.weights.proposal.modules import split_name

_FUSED_NAME = re.compile("qkv|query_key_value|c_attn|gate_up")
_MAX_GROUPS = 4096  # a damaged config.json must not produce a huge list


def find_num_groups(config: Mapping[str, Any], name: str) -> int | None:
    """Returns how often ``q k v`` or ``gate up`` repeats in a tensor, or None if that is unknown.

    Args:
      config: The fields of the source's ``config.json``.
      name: The tensor's name in the source.
    """
    num_heads = config.get("num_attention_heads", config.get("n_head"))
    module = split_name(split_name(name).path).ending
    match config.get("model_type"), module:
        case ("gpt2", "c_attn") | ("phi3", "qkv_proj" | "gate_up_proj"):
            num_groups = 1
        case ("gpt_neox" | "bloom" | "persimmon", "query_key_value"):
            num_groups = num_heads
        case ("falcon", "query_key_value") if config.get("new_decoder_architecture"):
            num_groups = config.get("num_kv_heads") or num_heads
        case ("falcon", "query_key_value"):
            num_groups = 1 if config.get("multi_query", True) else num_heads
        case _:
            return None
    return num_groups if is_int(num_groups) and 0 < num_groups <= _MAX_GROUPS else None


def may_alternate(config: Mapping[str, Any], name: str) -> bool:
    """Checks for a fused tensor whose parts are not known to follow one another."""
    return bool(_FUSED_NAME.search(name)) and find_num_groups(config, name) != 1
