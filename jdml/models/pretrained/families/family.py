"""Defines a model family: the mapping between a Hugging Face architecture and jdml's decoder."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from jdml.models.pretrained.families import modules
from jdml.models.pretrained.fields import Fields
from jdml.models.transformer.config import TransformerConfig
from jdml.models.transformer.stacks import Stack
from jdml.weight_files.tensor_layout import Tensors

FUSED_EXPERTS = "model.layers.0.mlp.experts.gate_up_proj"
"""A tensor that exists if a Qwen checkpoint fuses all experts of a layer, which is optional."""


@dataclass(frozen=True)
class Family:
    """The configuration fields and the tensor layout of one ``model_type``.

    Attributes:
      model_type: the family's name in ``config.json``.
      architecture: the ``transformers`` class that loads it.
      read: converts the fields of ``config.json`` to arguments of ``TransformerConfig``. Fields
        with a value that it does not consume are rejected.
      write: the inverse of ``read``. It need not check anything: the family supports a decoder if
        ``read`` gives the same configuration again.
      block: returns the tensors of a stack (a group of layers with the same structure), by
        parameter path within a layer.
      ends: returns the tensors outside the layers, including the head even if it is tied.
      defaults: the values that ``transformers`` gives to fields that a file does not have.
      part_of: the ``model_type`` of the multimodal model that has this family as ``text_config``.
      unused: returns a regular expression for tensors that published files have, but that
        ``transformers`` does not load either.
      needs: a warning about other programs' requirements, shown if only the decoder is exported.
    """

    model_type: str
    architecture: str
    read: Callable[[Fields], dict[str, Any]]
    write: Callable[[TransformerConfig], dict[str, Any]]
    block: Callable[[Stack], Tensors] = modules.block
    ends: Callable[[TransformerConfig], Tensors] = modules.ends
    defaults: Mapping[str, Any] = field(default_factory=dict)
    part_of: str | None = None
    unused: Callable[[TransformerConfig], str | None] = lambda config: None
    needs: str = ""

    def tensors(self, c: TransformerConfig, fused_experts: bool = False) -> Tensors:
        """For each parameter of the decoder, by path, the tensor that stores it.

        ``fused_experts``: the files have ``FUSED_EXPERTS`` in place of tensors for each expert.
        """
        found = self.ends(c)
        if c.tie_embeddings:
            del found["head", "kernel"]
        fused = modules.fused_experts(c, "mlp.experts") if fused_experts else {}
        for stack in c.stacks:
            for path, stored in (self.block(stack) | fused).items():
                stored = replace(stored, layers=stack.layers, num_experts=c.num_experts or 0)
                found[*stack.path, *path] = stored
        return found
