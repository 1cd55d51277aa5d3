"""The tensors of a checkpoint for all parameters of a decoder, from the tables of its family."""

import dataclasses
import functools
from collections.abc import Iterator
from typing import Any

import numpy as np

from jdml.models.pretrained.families import FAMILIES, modules
from jdml.models.pretrained.stored import Path as Path
from jdml.models.pretrained.stored import Stored as Stored
from jdml.models.transformer.config import TransformerConfig

FUSED_EXPERTS = "model.layers.0.mlp.experts.gate_up_proj"
"""The first tensor with all experts of a layer; Qwen's mixtures may have either form."""


def stored_tensors(
    family: str, c: TransformerConfig, fused_experts: bool = False
) -> dict[Path, Stored]:
    """For each parameter of the decoder, by path, the tensor that stores it.

    ``fused_experts``: the files have ``FUSED_EXPERTS`` in place of tensors for each expert.
    """
    found = FAMILIES[family].ends(c)
    if c.tie_embeddings:
        del found["head", "kernel"]
    for stack in c.stacks:
        fused = modules.fused_experts(c, "mlp.experts") if fused_experts else {}
        for path, stored in (FAMILIES[family].block(stack) | fused).items():
            found[*stack.path, *path] = dataclasses.replace(stored, layers=stack.layers)
    return found


def numbers_of(stored: Stored, config: TransformerConfig) -> list[int]:
    """Sizes of a parameter's leading dims for layers and experts, which are separate tensors."""
    found = [len(stored.layers or range(config.num_layers))] if "{layer}" in stored.name else []
    return [*found, config.num_experts or 0] if "{expert}" in stored.name else found


def names_of(stored: Stored, config: TransformerConfig) -> Iterator[tuple[tuple[int, ...], str]]:
    """The tensors of a parameter: for each, the indices of layer and expert, and the name."""
    for place in np.ndindex(*numbers_of(stored, config)):
        yield place, tensor_name(stored, place)


def tensor_name(stored: Stored, place: tuple[int, ...]) -> str:
    """The name of the tensor for a layer of its stack, or for an expert of such a layer."""
    if stored.layers is not None:
        place = (stored.layers[place[0]], *place[1:])
    return stored.name.format(**dict(zip(("layer", "expert"), place, strict=False)))


def kernel_shape(stored: Stored) -> tuple[int, ...]:
    """The shape of a parameter in one layer or expert, without padding."""
    return tuple(stored.split[dim] for dim in stored.places)


def at_path(model: Any, path: Path) -> Any:
    """The layer or parameter of a decoder that has this path."""
    return functools.reduce(getattr, path, model)
