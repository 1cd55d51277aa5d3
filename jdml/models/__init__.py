"""Flax models built on ``jdml.sharding`` alone.

``adapters`` and ``pretrained`` are imported when one of their names is first used. The Trainer
needs neither, but imports this package for its attention.
"""

import importlib
from typing import TYPE_CHECKING, Any

from jdml._deprecation.names import old_attribute
from jdml.models import attention
from jdml.models.convolution import ConvNet, ConvNetConfig
from jdml.models.loss import next_token_loss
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

if TYPE_CHECKING:
    from jdml.models.adapters import add_lora, load_adapters, merge_lora, save_adapters
    from jdml.models.pretrained import (
        check_export,
        load_pretrained,
        load_tokenizer,
        save_pretrained,
        write_text,
    )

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
    # Not in the reference: deprecated
    "MLP",
    "MLPConfig",
    "pretrained_config",
    "token_losses",
]

_ON_DEMAND = {
    "adapters": ("add_lora", "load_adapters", "merge_lora", "save_adapters"),
    "pretrained": (
        "check_export",
        "load_pretrained",
        "load_tokenizer",
        "save_pretrained",
        "write_text",
    ),
}

if not TYPE_CHECKING:  # a type checker would otherwise accept any name

    def __getattr__(name: str) -> Any:
        for package, names in _ON_DEMAND.items():
            if name in (package, *names):
                module = importlib.import_module(f"{__name__}.{package}")
                return module if name == package else getattr(module, name)
        return old_attribute(__name__, name)


def __dir__() -> list[str]:
    return sorted({*globals(), *_ON_DEMAND, *(x for names in _ON_DEMAND.values() for x in names)})
