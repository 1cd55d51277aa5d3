"""Selects the layers that ``add_lora`` adapts, and warns about matches that it cannot adapt."""

import re
from collections.abc import Collection
from typing import Any

from flax import nnx

from jdml._checks import abridged
from jdml.models.adapters.layers import can_adapt, modules_of
from jdml.models.pretrained.families import FAMILIES
from jdml.models.transformer.decoder import Transformer
from jdml.runtime.warn import warn_once_per_job
from jdml.runtime.warning_categories import NoEffectWarning

ALL_BUT_HEAD = "^(?!head)"

# Maps the PEFT library's `target_modules` names to regexes for jdml's paths.
_PEFT_NAMES = {
    **{f"{name[0]}_proj": f"attention/{name}$" for name in ("query", "key", "value", "out")},
    **{f"{name}_proj": f"/{name}$" for name in ("gate", "up", "down")},
    "c_attn": "attention/(query|key|value)$",
    "c_fc": "/up$",
    "c_proj": "(attention/out|/down)$",
    "lm_head": "^head$",
    "all-linear": ALL_BUT_HEAD,
}


def targeted_layers(model: nnx.Module, targets: str) -> dict[str, Any]:
    """The layers that get an adapter, by their paths; the arguments are those of ``add_lora``."""
    if not isinstance(targets, str):
        raise ValueError(
            f"add_lora: targets is {targets!r}; expected one string, such as 'query,value'"
        )
    layers = {path: layer for path, layer in modules_of(model) if can_adapt(layer)}
    patterns = _patterns(layers, targets, _PEFT_NAMES | _names_in_family(model))
    if isinstance(model, Transformer):
        if model.head is None and "head" in targets and re.search(targets, "head"):
            warn_once_per_job(
                f"add_lora: targets={targets!r} matches the head, which gets no adapter because it "
                "is tied to the embedding",
                NoEffectWarning,
            )
    elif skipped := _skipped(model, patterns):
        warn_once_per_job(
            f"add_lora: no adapter for {abridged(skipped, 5)}; only the matrices of nnx.Linear, "
            "LinearGeneral and Einsum get one, stacked along leading dims at most. To train these "
            "weights, leave them out of frozen=; a narrower targets= silences this warning",
            NoEffectWarning,
        )
    return {path: layer for path, layer in layers.items() if _matches(path, patterns)}


def _matches(path: str, patterns: list[str]) -> bool:
    return any(re.search(pattern, path) for pattern in patterns)


def _skipped(model: nnx.Module, patterns: list[str]) -> list[str]:
    """The weights of two or more dims in modules that match, but can have no adapter."""
    # Stacked norms have two dims too. Nobody expects an embedding's adapter without asking for it.
    ignored = {"bias", "scale", "embedding"} if patterns == [ALL_BUT_HEAD] else {"bias", "scale"}
    return [
        f"{path}/{name} ({type(module).__name__})".lstrip("/")
        for path, module in modules_of(model)
        if _matches(path, patterns) and not can_adapt(module)
        for name, x in vars(module).items()
        if isinstance(x, nnx.Param) and getattr(x, "ndim", 0) > 1 and name not in ignored
    ]


def _names_in_family(model: nnx.Module) -> dict[str, str]:
    """Maps a pretrained model's layer names, such as ``qkv_proj``, to regexes for jdml's paths."""
    if not isinstance(model, Transformer) or model.origin is None:
        return {}
    paths_by_name: dict[str, list[str]] = {}
    for path, stored in FAMILIES[model.origin.family].tensors(model.config).items():
        if path[-1] == "kernel":
            paths_by_name.setdefault(stored.name.split(".")[-2], []).append("/".join(path[:-1]))
    return {name: f"^({'|'.join(paths)})$" for name, paths in paths_by_name.items()}


def _patterns(paths: Collection[str], targets: str, known: dict[str, str]) -> list[str]:
    """The regular expressions that ``targets`` stands for; each must match one of the paths."""
    # Plain names separated by commas or spaces are a list; anything else is a single regex.
    is_list = re.fullmatch(r"[\w./-]+([, ]+[\w./-]+)*", targets)
    patterns = []
    for name in re.split("[, ]+", targets) if is_list else [targets]:
        # A name that occurs in the model's paths takes precedence over a PEFT alias.
        pattern = name if any(name in path for path in paths) else known.get(name, name)
        try:
            is_found = any(re.search(pattern, path) for path in paths)
        except re.error as error:
            raise ValueError(
                f"targets {name!r} is not a valid regular expression: {error}"
            ) from None
        if not is_found:
            raise ValueError(
                f"no linear layer has a path with {name!r} (--targets); there are "
                f"{abridged(list(paths), 40) or 'none'}"
            )
        patterns.append(pattern)
    return patterns
