"""Recognizes a source's quantized weights, whose values mean nothing without other tensors.

FP8 weights with scales are dequantized while they are read. Other formats are only named, for the
error of a load that does not fit. A model that has its own arrays for a format's tensors gets them
unchanged.
"""

import re
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jdml._checks import abridged, is_int
from jdml.tracing.components import group_by
from jdml.weight_files.scales import DEFAULT_TILE, Scale, Shape, find_other_block, infer_block
from jdml.weights.grouping import make_array_finder
from jdml.weights.loading.source import TensorInfo, WeightSource
from jdml.weights.names import NamedLeaf, split_name
from jdml.weights.translation import TensorTranslation

CONFIG_FIELDS = ("quantization_config", "compression_config", "quantization")
"""The fields of ``config.json`` that describe a quantization; the last is that of MLX."""

_SCALE_SUFFIXES = ("_scale_inv", "_scale")
# What DeepSeek, Mistral and ComfyUI call the scale beside a tensor named "weight".
_SCALE_SIBLINGS = ("scale", "qscale_weight", "scale_weight")
# These only say how to quantize activations and the attention's cache, or mark the format.
_FOR_ACTIVATIONS = re.compile(
    r"(input|output|activation|\b[qkv]|\bkv|\bprob)_(scale(_ub)?|zero_point)$"
    r"|\b(qscale_act|scale_input|scaled_fp8|comfy_quant)$"
)
_ABOUT_QUANTIZATION = re.compile(r"scale|zero|g_idx")
# The names of tensors that give a format away, even without a configuration.
_SIGNATURES = {
    "NVFP4": re.compile(r"\bweight_(scale_2|global_scale)$"),
    "bitsandbytes": re.compile(r"\bweight\.(absmax|quant_state\.\w+)$|\.SCB$"),
    "GPTQ or AWQ": re.compile(r"\bqweight$"),
    "compressed-tensors": re.compile(r"\bweight_packed$"),
    "MXFP4": re.compile(r"_proj[._]blocks$|\bweight\.blocks$"),
    "HQQ": re.compile(r"\bW_q$"),
}
_METHODS = {"gptq": "GPTQ", "awq": "AWQ", "mxfp4": "MXFP4", "nvfp4": "NVFP4", "hqq": "HQQ"}


class Quantization(NamedTuple):
    """How a source's quantized weights are read into one model. All names are the source's.

    Attributes:
      scales: The scale of each FP8 weight that is dequantized.
      kept: The scale of each FP8 weight that is read as it is stored.
      ignored: The scales that the user leaves out, although the model widens their FP8 values.
      for_activations: The tensors without a meaning once the weights are dequantized.
      unsupported: The tensors of a format that cannot be dequantized.
      format_name: The name of that format.
      guessed: For each dequantized weight whose block is uncertain, another block that would fit.
    """

    scales: Mapping[str, Scale] = {}
    kept: Mapping[str, Scale] = {}
    ignored: Sequence[str] = ()
    for_activations: Sequence[str] = ()
    unsupported: Sequence[str] = ()
    format_name: str = ""
    guessed: Mapping[str, Shape] = {}

    @property
    def absorbed(self) -> set[str]:
        """The tensors that a model with dequantized weights has no arrays for."""
        return {scale.name for scale in self.scales.values()} | set(self.for_activations)

    def check(self, caller: str) -> None:
        """Raises ``ValueError`` if FP8 values would be taken for weights, or blocks be guessed."""
        if self.ignored:
            raise ValueError(
                f"{caller}: the scales {abridged(self.ignored, 3)} are left out, so raw FP8 values "
                "would be taken for weights. Let skip= and rename= keep the scales. To apply them "
                "yourself, give the model FP8 arrays, or arrays for the scales."
            )
        if self.guessed:
            weight, other = next(iter(self.guessed.items()))
            likely = list(self.scales[weight].block[-2:])
            raise ValueError(
                f"{caller}: the shapes do not determine the FP8 block size of "
                f"{abridged(self.guessed, 3)}; both {likely} and {list(other[-2:])} fit {weight}. "
                "State the size in a config.json beside the weights' file, as in "
                f'{{"quantization_config": {{"weight_block_size": {likely}}}}}.'
            )


def find_quantization(
    source: WeightSource,
    translation: TensorTranslation,
    leaves: Sequence[NamedLeaf],
    targets: Sequence[jax.ShapeDtypeStruct],
) -> Quantization:
    """Decides which weights are dequantized for a model with these names and dtypes."""
    if not source.can_dequantize:
        return Quantization()
    tensors, settings = source.tensors, _get_settings(source.read_config())
    scales, unsupported = _find_quantized(tensors, settings)
    dtypes = {name: x.dtype for leaf, x in zip(leaves, targets, strict=True) for name in leaf.names}
    has_fp8_arrays = any(map(is_narrow_float, dtypes.values()))
    find_array = make_array_finder(translation.stack, translation.split, set(dtypes))
    for name in map(translation.translate_name, tensors if scales or unsupported else ()):
        if name is not None and (array := find_array(name)):
            dtypes[name] = dtypes[array]
    kept, ignored = {}, []
    for weight, scale in scales.items():
        name, scale_name = map(translation.translate_name, (weight, scale.name))
        if name is None or name not in dtypes:
            is_kept = has_fp8_arrays  # so that a proposal pairs the scale with the model's
        elif is_narrow_float(dtypes[name]) or scale_name in dtypes:
            is_kept = True
        else:
            leaves_scale_out = scale_name is None or translation.skips([scale_name])
            is_kept = leaves_scale_out and not translation.skips([name])
            ignored += [scale.name] if is_kept else []
        if is_kept:
            kept[weight] = scale
    for weight, others in unsupported.items():
        name = translation.translate_name(weight) or ""
        is_widened = name in dtypes and not is_narrow_float(dtypes[name])
        if is_narrow_float(tensors[weight].dtype) and is_widened and not translation.skips([name]):
            ignored += [x for x in others if translation.translate_name(x) not in dtypes]
    applied = {weight: scale for weight, scale in scales.items() if weight not in kept}
    for_activations = [
        name
        for name in (tensors if applied else ())
        if _FOR_ACTIVATIONS.search(name) and translation.translate_name(name) not in dtypes
    ]
    format_name = _name_format(tensors, settings) if unsupported else ""
    guessed = _find_guessed_blocks(applied, _list_tiles(settings))
    return Quantization(
        applied, kept, ignored, for_activations, list(unsupported), format_name, guessed
    )


def is_narrow_float(dtype: Any) -> bool:
    """Checks for a float of at most 8 bits."""
    return dtype is not None and jnp.issubdtype(dtype, jnp.floating) and dtype.itemsize == 1


def _get_settings(config: Mapping[str, Any]) -> Mapping[str, Any]:
    levels = (x for x in (config, config.get("text_config")) if isinstance(x, Mapping))
    fields = (level.get(field) for level in levels for field in CONFIG_FIELDS)
    return next((x for x in fields if isinstance(x, Mapping)), {})


def _find_quantized(
    tensors: Mapping[str, TensorInfo], settings: Mapping[str, Any]
) -> tuple[dict[str, Scale], dict[str, list[str]]]:
    """Returns the scale of each FP8 weight, and the scales of each tensor of another format."""
    modules = group_by(tensors, lambda name: split_name(name)[0])
    tiles = _list_tiles(settings) or [DEFAULT_TILE]
    scales, unsupported = {}, {}
    for name, (shape, dtype, _) in tensors.items():
        if dtype is None or len(shape) < 2 or _is_about_quantization(name):
            continue
        is_integer = jnp.issubdtype(dtype, jnp.integer)
        if not (is_integer or is_narrow_float(dtype)):
            continue
        # The stacked experts of one module have several weights, each a prefix of its scale.
        module, ending = split_name(name)
        is_alone = ending in ("weight", "kernel", "_data")
        others = [x for x in modules[module] if is_alone or x.startswith(name)]
        others = list(filter(_is_about_quantization, others))
        # FBGEMM stores some experts transposed, but not their scales.
        is_transposed = settings.get("quant_method") == "fbgemm_fp8" and len(shape) > 2
        if not (is_integer or is_transposed) and (
            scale := _match_scale(tensors, name, others, tiles)
        ):
            scales[name] = scale
        elif others or (is_integer and is_alone and settings):
            unsupported[name] = others
    for name in tensors:
        if any(signature.search(name) for signature in _SIGNATURES.values()):
            unsupported.setdefault(name, [])
    return scales, unsupported


def _is_about_quantization(name: str) -> bool:
    is_about = _ABOUT_QUANTIZATION.search(split_name(name)[1])
    return bool(is_about) and not _FOR_ACTIVATIONS.search(name)


def _match_scale(
    tensors: Mapping[str, TensorInfo], weight: str, others: Sequence[str], tiles: Sequence[Shape]
) -> Scale | None:
    """Returns a weight's scale, if that is all that ``others`` holds, and its layout is known."""
    module, ending = split_name(weight)
    known = [weight + suffix for suffix in _SCALE_SUFFIXES]
    known += [module + name for name in _SCALE_SIBLINGS if ending == "weight"]
    # No convention says along which dim the scales of a Flax kernel lie.
    if len(others) != 1 or others[0] not in known or ending == "kernel":
        return None
    shape, dtype, _ = tensors[others[0]]
    if dtype is None or not (jnp.issubdtype(dtype, jnp.floating) or dtype == np.uint8):
        return None
    block = infer_block(tensors[weight].shape, shape, tiles)
    return None if block is None else Scale(others[0], tensors[weight].shape, block)


def _find_guessed_blocks(scales: Mapping[str, Scale], named: Sequence[Shape]) -> dict[str, Shape]:
    """Returns ``Quantization.guessed``, given the block sizes that the configuration names."""
    others = {}
    certain = set(named)
    for weight, scale in scales.items():
        other = find_other_block(scale.weight_shape, scale.block)
        if other is None:
            # A file has one block size, so this weight settles it for those that are ambiguous.
            certain.add(scale.block[-2:])
        else:
            others[weight] = other
    return {name: other for name, other in others.items() if scales[name].block[-2:] not in certain}


def _list_tiles(settings: Mapping[str, Any]) -> list[Shape]:
    """Returns the block sizes in the settings of ``transformers`` or compressed-tensors."""
    named = [settings.get("weight_block_size")]
    for group in (settings.get("config_groups") or {}).values():
        if isinstance(group, Mapping):
            named.append((group.get("weights") or {}).get("block_structure"))
    tiles = [tuple(x) for x in named if isinstance(x, list) and len(x) == 2]
    return [x for x in tiles if all(is_int(size) and size > 0 for size in x)]


def _name_format(tensors: Mapping[str, TensorInfo], settings: Mapping[str, Any]) -> str:
    seen = [name for name, pattern in _SIGNATURES.items() if any(map(pattern.search, tensors))]
    method = settings.get("quant_method")
    if not isinstance(method, str):
        return seen[0] if seen else "scales of an unknown layout"
    name = _METHODS.get(method, method)
    if detail := settings.get("format") or settings.get("quant_algo"):
        return f"{name} ({detail})"
    return f"{name}, with scales of an unknown layout" if "fp8" in name else name
