"""What jdml needs to know of a model family."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from jdml.models.pretrained.families import modules
from jdml.models.pretrained.fields import Fields
from jdml.models.transformer.config import TransformerConfig
from jdml.models.transformer.stacks import Stack
from jdml.weight_files.tensor_layout import Tensors

FUSED_EXPERTS = "model.layers.0.mlp.experts.gate_up_proj"
"""The first tensor with all experts of a layer; Qwen's mixtures may have either form."""


@dataclass(frozen=True)
class Family:
    """The fields and the tensors of a ``model_type``.

    Attributes:
      model_type: its name in ``config.json``.
      architecture: the class of ``transformers`` that loads it.
      read: the fields of ``config.json`` → those of ``TransformerConfig``. A field with a value
        that it does not take is refused.
      write: the inverse. It need not check anything: the family supports a decoder if ``read``
        gives the same configuration again.
      block: the tensors of the layers of a stack, by their paths within a layer.
      ends: the tensors outside the layers, with a head even if it is tied.
      defaults: the values that ``transformers`` gives to fields that a file does not have.
      part_of: the ``model_type`` of a model for several media whose ``text_config`` it is.
      unused: gives a regular expression for tensors that published files have, but that
        ``transformers`` does not load either.
      needs: what other programs need for a folder with the decoder alone, as a sentence.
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
