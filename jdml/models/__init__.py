"""Flax models: a decoder with pretrained weights and adapters, and models for images.

:func:`load_pretrained` reads a published language model into a :class:`Transformer`,
:func:`add_lora` gives it adapters, and :func:`generate` samples from it.
"""

# The models are built on jdml.sharding and jdml.kernels. Each name is imported when first used.

from typing import TYPE_CHECKING

from jdml._on_demand import import_on_demand

if TYPE_CHECKING:
    from jdml.models import attention
    from jdml.models.adapters import add_lora, load_adapters, merge_lora, save_adapters
    from jdml.models.convolution import ConvNet, ConvNetConfig
    from jdml.models.loss import next_token_loss
    from jdml.models.pretrained import (
        check_export,
        load_pretrained,
        load_tokenizer,
        save_pretrained,
        write_text,
    )
    from jdml.models.residual import ResNet, ResNetConfig, resnet
    from jdml.models.transformer import (
        Transformer,
        TransformerConfig,
        generate,
        pipeline_parts,
        training_loss,
    )
    from jdml.models.transformer.presets import gpt2, llama3, mixtral, qwen3_5
    from jdml.models.vision_transformer import VisionTransformer, VisionTransformerConfig, vit

__all__ = [
    # The decoder
    "Transformer",
    "TransformerConfig",
    "training_loss",
    "generate",
    "next_token_loss",
    "pipeline_parts",
    # Pretrained models
    "load_pretrained",
    "load_tokenizer",
    "write_text",
    "save_pretrained",
    "check_export",
    # Adapters
    "add_lora",
    "merge_lora",
    "save_adapters",
    "load_adapters",
    # Published shapes
    "llama3",
    "gpt2",
    "mixtral",
    "qwen3_5",
    # Image models
    "VisionTransformer",
    "vit",
    "ResNet",
    "resnet",
    # Not in the reference: types of arguments and results, errors, and what pages mention
    "attention",
    "ConvNet",
    "ConvNetConfig",
    "ResNetConfig",
    "VisionTransformerConfig",
]

import_on_demand(__name__)
