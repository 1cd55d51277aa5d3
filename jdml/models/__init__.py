"""Flax models built on ``jdml.sharding`` alone."""

from jdml import _moved
from jdml.models.adapters import add_lora, load_adapters, merge_lora, save_adapters
from jdml.models.convolution import ConvNet as ConvNet
from jdml.models.convolution import ConvNetConfig as ConvNetConfig
from jdml.models.loss import next_token_loss
from jdml.models.loss import token_losses as token_losses
from jdml.models.multilayer import MLP as MLP
from jdml.models.multilayer import MLPConfig as MLPConfig
from jdml.models.pretrained import (
    check_export,
    load_pretrained,
    load_tokenizer,
    save_pretrained,
    write_text,
)
from jdml.models.pretrained import pretrained_config as pretrained_config
from jdml.models.residual import ResNet, resnet
from jdml.models.residual import ResNetConfig as ResNetConfig
from jdml.models.transformer import (
    Transformer,
    TransformerConfig,
    generate,
    pipeline_parts,
    training_loss,
)
from jdml.models.transformer.presets import gpt2, llama3, mixtral, qwen3_5
from jdml.models.vision_transformer import VisionTransformer, vit
from jdml.models.vision_transformer import VisionTransformerConfig as VisionTransformerConfig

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
]

_moved.attach(__name__)
