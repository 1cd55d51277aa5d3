"""The models, losses and optimizers of both tasks, from PyTorch's own layers."""

import numpy as np
import torch
from torch import nn

from benchmarks.time_to_loss.images import MOMENTUM, ImageTask
from benchmarks.time_to_loss.task import Batch, Weights
from benchmarks.time_to_loss.text import PADDING, VOCABULARY, WEIGHT_DECAY, TextTask

FLAX_EPSILON = 1e-6
"""The default of Flax's ``LayerNorm``."""


class MLP(nn.Module):
    def __init__(self, task: ImageTask) -> None:
        super().__init__()
        self.layers = nn.ModuleList(nn.Linear(*shape) for shape in task.layers)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        *hidden, head = self.layers
        for layer in hidden:
            x = layer(x).relu()
        return head(x)


def image_loss(model: nn.Module, batch: Batch) -> torch.Tensor:
    images, labels = map(torch.from_numpy, batch)
    return nn.functional.cross_entropy(model(images), labels.long())


def sgd(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.SGD(model.parameters(), momentum=MOMENTUM, fused=True)


class Transformer(nn.Module):
    def __init__(self, task: TextTask) -> None:
        super().__init__()
        self.tokens = nn.Embedding(VOCABULARY, task.width)
        self.positions = nn.Embedding(task.length, task.width)
        self.blocks = nn.ModuleList(
            nn.TransformerEncoderLayer(
                task.width,
                task.num_heads,
                4 * task.width,
                dropout=0.0,
                layer_norm_eps=FLAX_EPSILON,
                batch_first=True,
                norm_first=True,
            )
            for _ in range(task.num_layers)
        )
        self.norm = nn.LayerNorm(task.width, FLAX_EPSILON)
        self.head = nn.Linear(task.width, VOCABULARY)

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        length = tokens.shape[1]
        is_future = torch.ones(length, length, dtype=torch.bool).triu(1)
        x = self.tokens(tokens) + self.positions(torch.arange(length))
        for block in self.blocks:
            x = block(x, is_future, src_key_padding_mask=tokens == PADDING, is_causal=True)
        return self.head(self.norm(x))


def text_loss(model: nn.Module, batch: Batch) -> torch.Tensor:
    tokens, targets = map(torch.from_numpy, batch)
    logits = model(tokens).flatten(0, 1)
    return nn.functional.cross_entropy(logits, targets.flatten().long(), ignore_index=PADDING)


def adamw(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.AdamW(model.parameters(), weight_decay=WEIGHT_DECAY, fused=True)


PROGRAMS = {ImageTask: (MLP, image_loss, sgd), TextTask: (Transformer, text_loss, adamw)}
"""The model, the loss and the optimizer of each task."""


def state_dict(weights: Weights) -> dict[str, torch.Tensor]:
    """Flax's weights with PyTorch's names and layouts."""
    arrays = {}
    for path, x in weights.items():
        layer, _, kind = path.replace("/", ".").replace("attention", "self_attn").rpartition(".")
        if kind == "kernel":  # attention has a dim for its heads, among the inputs only in "out"
            x = (x.reshape(-1, x.shape[-1]) if layer.endswith("out") else x.reshape(len(x), -1)).T
        name = f"{layer.replace('.out', '.out_proj')}.{'bias' if kind == 'bias' else 'weight'}"
        arrays[name] = x.reshape(-1) if kind == "bias" else x
    for name in [x for x in arrays if ".query." in x]:
        parts = [arrays.pop(name.replace("query", x)) for x in ("query", "key", "value")]
        arrays[name.replace("query.", "in_proj_")] = np.concatenate(parts)
    return {name: torch.from_numpy(x) for name, x in arrays.items()}
