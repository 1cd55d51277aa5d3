"""Random weights with the names and layouts of timm's ResNet."""

import numpy as np


def drawn_like_timms():
    """The tensors of a ResNet with one stage of 8 channels."""
    shapes = {"fc.weight": (1000, 8), "fc.bias": (1000,)}
    for layer in ("{}1", "layer1.0.{}1", "layer1.0.{}2", "layer1.1.{}1", "layer1.1.{}2"):
        shapes[f"{layer.format('conv')}.weight"] = (8, 3, 7, 7) if layer == "{}1" else (8, 8, 3, 3)
        for name in ("weight", "bias", "running_mean", "running_var", "num_batches_tracked"):
            shapes[f"{layer.format('bn')}.{name}"] = (8,)
    random = np.random.default_rng(0)
    return {name: random.random(shape, np.float32) for name, shape in shapes.items()}
