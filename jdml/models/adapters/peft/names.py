"""The names and shapes that PEFT gives to a decoder's layers and their adapters.

PEFT attaches adapters to PyTorch's linear layers. One such layer may fuse several of jdml's
kernels, as ``qkv_proj`` does. A ``Stored`` describes how a kernel is laid out in that layer's
weight.
"""

import dataclasses
import math
import re
from typing import NamedTuple

import numpy as np

from jdml.models.pretrained.families import FAMILIES
from jdml.models.pretrained.to_hf_config import write_config
from jdml.models.transformer.decoder import Transformer
from jdml.weight_files.tensor_layout import Path, Stored, Tensors

CONFIG = "adapter_config.json"
TENSORS = "adapter_model.safetensors"
BEFORE = "base_model.model."
TOKEN_ROWS = ".token_adapter.trainable_tokens_delta"  # whole rows, despite the name
HEAD: Path = ("head", "kernel")
EMBEDDING: Path = ("embed", "embedding")

# A decoder within a larger model; the second form is that of ``transformers`` before 4.52.
_AS_A_PART = re.compile(r"(?<=^model\.)language_model\.|^language_model\.")


class Adapter(NamedTuple):
    """The adapter of one linear module in all layers: a [..., in, rank] and b [..., rank, out]."""

    a: np.ndarray
    b: np.ndarray
    scale: float


def tensors_of(model: Transformer) -> Tensors:
    """The tensors of a decoder, including that of a head which is tied to the embedding."""
    family, _ = write_config(model.config, model.origin.family if model.origin else None)
    return FAMILIES[family].tensors(dataclasses.replace(model.config, tie_embeddings=False))


def linear_layers(stored: Tensors) -> list[Tensors]:
    """Groups kernels by the PyTorch linear layer that stores them, and by stack of layers."""
    found: dict[object, Tensors] = {}
    for path, tensor in stored.items():
        if path[-1] == "kernel":
            found.setdefault((tensor.name, tensor.layers), {})[path] = tensor
    return list(found.values())


def outputs_of(stored: Stored) -> tuple[np.ndarray, int]:
    """Returns a kernel's output indices in its PyTorch layer, and that layer's output size."""
    is_transposed = stored.places[0] != 0  # only GPT-2 stores [in, out]
    dim = 0 if is_transposed else 1
    size = stored.shape[dim]
    part = stored.part
    if part is not None and not is_transposed:
        part = (part[0] - 1, part[1])
    # The output indices have the same layout as a bias vector.
    bias_layout = Stored("", (stored.dims[dim],), part=part, rows=stored.rows)
    return bias_layout.view(np.arange(size)).ravel(), size


def num_inputs_of(stored: Stored) -> int:
    """The number of the inputs of PyTorch's linear layer."""
    return math.prod(stored.shape) // outputs_of(stored)[1]


def module_of(tensor: str, model: Transformer) -> str:
    """The module of ``transformers`` that has this tensor of the decoder."""
    module = tensor.removesuffix(".weight")
    part = model.origin.part if model.origin else None
    return re.sub(r"^model\.", f"model.{part}.", module) if part else module


def plain_name(name: str) -> str:
    """Strips PEFT's wrappers and any multimodal prefix from the name of a tensor."""
    return _AS_A_PART.sub("", name.removeprefix(BEFORE)).replace(".base_layer.", ".")
