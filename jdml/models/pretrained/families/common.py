"""Converts the ``config.json`` fields that most model families share, including RoPE settings.

Each ``read_*`` function consumes Hugging Face fields and returns keyword arguments for
``TransformerConfig``. Each ``write_*`` function converts a ``TransformerConfig`` back to fields.
``f.take`` reads a field and marks it as used, ``f.only`` checks that it has a supported value, and
``f.refuse`` raises an error about it.
"""

import dataclasses
import math
from collections.abc import Callable, Collection
from typing import Any

from jdml.models.pretrained.fields import Fields
from jdml.models.transformer.config import TransformerConfig
from jdml.models.transformer.rotary import RopeScaling


def read_decoder(f: Fields, own: Collection[str] = ()) -> dict[str, Any]:
    """Reads the fields common to all families except GPT-2; for ``own``, see ``read_rope``."""
    heads, embed = f.take("num_attention_heads"), f.take("hidden_size")
    kwargs = {
        "vocab_size": f.take("vocab_size"),
        "num_layers": f.take("num_hidden_layers"),
        "embed_dim": embed,
        "num_heads": heads,
        "num_kv_heads": f.take("num_key_value_heads", None) or heads,
        "head_dim": f.take("head_dim", None) or embed // heads,
        "mlp_dim": f.take("intermediate_size"),
        "max_seq_len": f.take("max_position_embeddings", 32_768),
        "norm_epsilon": f.take("rms_norm_eps", 1e-6),
        "tie_embeddings": f.take("tie_word_embeddings", False),
    }
    return kwargs | read_rope(f, kwargs["max_seq_len"], own)


def read_silu(f: Fields, own: Collection[str] = ()) -> dict[str, Any]:
    """Reads the common fields of a family with SwiGLU, and checks its activation function."""
    f.only("hidden_act", "silu", "swish", default="silu")
    return read_decoder(f, own)


def layers_of_type(f: Fields, kind: str, num_layers: int) -> tuple[bool, ...] | None:
    """Returns whether each entry of ``layer_types`` is ``kind``; None without that field.

    All other entries must be full attention.
    """
    kinds = f.take("layer_types", None)
    if kinds is None:
        return None
    if set(kinds) - {FULL, kind}:
        f.refuse("layer_types", sorted(set(kinds)), f"{FULL!r} and {kind!r}")
    if len(kinds) != num_layers:
        f.refuse("layer_types", f"{len(kinds)} entries", f"num_hidden_layers={num_layers}")
    return tuple(entry == kind for entry in kinds)


def read_windows(
    f: Fields, size: int | None, num_layers: int, default: Callable[[int], bool]
) -> dict[str, Any]:
    """Reads which layers have a sliding window, from ``layer_types`` or ``default(layer)``."""
    has_window = layers_of_type(f, SLIDING, num_layers) or tuple(map(default, range(num_layers)))
    if not size or not any(has_window):
        return {"window": None}
    return {"window": size, "window_layers": has_window}


def read_attention_bias(f: Fields) -> dict[str, Any]:
    """Reads ``attention_bias``, which applies to all four attention projections."""
    return {"attention_bias": "all" if f.take("attention_bias", False) else "none"}


def write_sizes(c: TransformerConfig) -> dict[str, Any]:
    """The inverse of ``read_decoder``, without rotary positions."""
    return {
        "attention_bias": c.biases == "all",
        "head_dim": c.head_dim,
        "hidden_size": c.embed_dim,
        "intermediate_size": c.mlp_dim,
        "max_position_embeddings": c.max_seq_len,
        "num_attention_heads": c.num_heads,
        "num_hidden_layers": c.num_layers,
        "num_key_value_heads": c.num_kv_heads,
        "rms_norm_eps": c.norm_epsilon,
    }


def write_silu(c: TransformerConfig) -> dict[str, Any]:
    """The inverse of ``read_silu``, in the form that old and new releases read."""
    rope = {"rope_theta": c.rope_base, "rope_scaling": write_scaling(c.rope_scaling)}
    return write_sizes(c) | rope | {"hidden_act": "silu"}


def write_windows(c: TransformerConfig) -> dict[str, Any]:
    """The inverse of ``read_windows``."""
    kinds = [SLIDING if has else FULL for has in c.has_window]
    return {"layer_types": kinds, "sliding_window": c.window}


def write_routing(c: TransformerConfig) -> dict[str, Any]:
    """Returns the router fields that the mixture-of-experts models of Mistral and Qwen share."""
    return {"num_experts_per_tok": c.experts_per_token, "router_aux_loss_coef": c.balance_weight}


FULL, SLIDING = "full_attention", "sliding_attention"
_ORIGINAL, _SHARE = "original_max_position_embeddings", "partial_rotary_factor"
_KINDS = ("default", "linear", "llama3", "yarn", "longrope", "proportional")


def read_rope(f: Fields, max_seq_len: int, own: Collection[str] = ()) -> dict[str, Any]:
    """Reads ``rope_theta`` and ``rope_scaling``, or the equivalent ``rope_parameters``.

    Args:
      f: the fields of the file.
      max_seq_len: the model's maximum sequence length.
      own: RoPE fields to skip here, because the family reads them itself with ``rope_field``.
    """
    if _SHARE not in own:
        f.only(_SHARE, 1, 1.0)
    base, newer = f.take("rope_theta", 10_000.0), f.take("rope_parameters", None) or {}
    local_base = f.take("rope_local_base_freq", None)
    if FULL in newer or SLIDING in newer:  # separate settings for each layer type
        local = dict(newer.get(SLIDING) or {})
        local_base = local.pop("rope_theta", local_base)
        if _scaling(f, local, max_seq_len) is not None:
            f.refuse(f"rope_parameters[{SLIDING!r}]", local, "no scaling")
    given = {name: x for name, x in _table(f).items() if name not in own}
    base = given.pop("rope_theta", None) or base
    scaling = _scaling(f, given, max_seq_len)
    return {"rope_base": base, "rope_scaling": scaling, "window_rope_base": local_base}


def rope_field(f: Fields, name: str, default: Any) -> Any:
    """Reads a field from the RoPE settings of full-attention layers, or else from the top level."""
    outer = f.take(name, None)
    return _table(f).get(name, default if outer is None else outer)


def _table(f: Fields) -> dict[str, Any]:
    """Returns the RoPE settings of full-attention layers, merging the old and new formats."""
    newer = f.take("rope_parameters", None) or {}
    newer = (newer.get(FULL) or {}) if FULL in newer or SLIDING in newer else newer
    return {**newer, **(f.take("rope_scaling", None) or {})}


def _scaling(f: Fields, given: dict[str, Any], max_seq_len: int) -> RopeScaling | None:
    """Converts a dict of RoPE settings to a ``RopeScaling``; None for unscaled RoPE."""
    given = dict(given)
    names = [given.pop(name, None) for name in ("rope_type", "type")]
    kind: Any = names[0] or names[1] or "default"
    kind = "longrope" if kind == "su" else kind  # its name in the first files of Phi-3
    if kind not in _KINDS:
        f.refuse("rope_scaling.rope_type", kind, " or ".join(map(repr, _KINDS)))

    def pop_required(name: str) -> Any:
        if given.get(name) is None:
            f.refuse(f"rope_scaling.{name}", None, f"a value for {kind!r}")
        return given.pop(name)

    kwargs: dict[str, Any] = {}
    if kind in ("llama3", "yarn", "longrope"):
        inner = given.pop(_ORIGINAL, None)
        # Phi-3 has this field at the top level, which ``transformers`` prefers.
        kwargs["original_seq_len"] = length = f.take(_ORIGINAL, None) or inner or max_seq_len
    if kind in ("linear", "llama3"):
        kwargs["factor"] = pop_required("factor")
    if kind == "llama3":
        kwargs |= {name: pop_required(name) for name in ("low_freq_factor", "high_freq_factor")}
    elif kind == "proportional":
        kwargs = {"factor": given.pop("factor", 1.0), "share": given.pop(_SHARE, 1.0)}
    elif kind in ("yarn", "longrope"):
        kwargs["factor"] = given.pop("factor", None) or max_seq_len / length
        kwargs["amplitude"] = given.pop("attention_factor", None)
    if kind == "longrope":
        kwargs |= {
            f"{name}s": tuple(pop_required(name)) for name in ("short_factor", "long_factor")
        }
    elif kind == "yarn":
        kwargs |= {name: x for name in ("beta_fast", "beta_slow") if (x := given.pop(name, None))}
        kwargs["truncate"] = bool(given.pop("truncate", True))
        mscale, mscale_all_dim = given.pop("mscale", None), given.pop("mscale_all_dim", None)
        # YaRN's attention factor is ``1 + 0.1 · mscale · log(factor)``. If both fields are set, the
        # amplitude is the ratio of two such factors.
        if mscale and mscale_all_dim and kwargs["amplitude"] is None:
            stretch = 0.1 * math.log(max(kwargs["factor"], 1))
            kwargs["amplitude"] = (1 + mscale * stretch) / (1 + mscale_all_dim * stretch)
    # Each field that was used has been removed. The others must have values without an effect.
    for name, value in given.items():
        if value and not (name == _SHARE and value == 1):
            f.refuse(f"rope_scaling.{name}", value, f"none for {kind!r}")
    return None if kind == "default" else RopeScaling(kind=kind, **kwargs)


def write_scaling(scaling: RopeScaling | None) -> dict[str, Any] | None:
    """The field ``rope_scaling``."""
    if scaling is None:
        return None
    fields = dataclasses.asdict(scaling)
    raw = {"rope_type": scaling.kind, "factor": scaling.factor}
    if scaling.kind == "proportional" and scaling.factor == 1:
        del raw["factor"]  # ``transformers`` uses it, but warns of it
    if scaling.kind in ("llama3", "yarn", "longrope"):
        raw[_ORIGINAL] = scaling.original_seq_len
    if scaling.amplitude is not None:
        raw["attention_factor"] = scaling.amplitude
    by_kind: dict[str, dict[str, Any]] = {
        "llama3": {name: fields[name] for name in ("low_freq_factor", "high_freq_factor")},
        "yarn": {name: fields[name] for name in ("beta_fast", "beta_slow", "truncate")},
        "longrope": {name: list(fields[f"{name}s"]) for name in ("short_factor", "long_factor")},
        "proportional": {_SHARE: scaling.share},
    }
    return raw | by_kind.get(scaling.kind, {})


def write_tables(c: TransformerConfig) -> dict[str, Any]:
    """Returns the field ``rope_parameters``, with separate settings for each layer type."""
    full = write_scaling(c.rope_scaling) or {"rope_type": "default"}
    local = {"rope_type": "default", "rope_theta": c.window_rope_base or c.rope_base}
    return {"rope_parameters": {FULL: full | {"rope_theta": c.rope_base}, SLIDING: local}}
