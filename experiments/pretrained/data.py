"""The published weights, and scikit-learn's handwritten digits as images for them."""

import huggingface_hub
import numpy as np

from experiments.digits import read_digits

MODEL = "timm/resnet18.a1_in1k"

Batch = dict[str, np.ndarray]


def download_weights() -> str:
    """The path of the weights in the hub's cache; they take 47 MB."""
    return huggingface_hub.hf_hub_download(MODEL, "model.safetensors")


def read_data() -> tuple[Batch, ...]:
    """Images of 32 × 32: 1,024 for training, 256 for validation, and 517 for the test."""
    images, labels = read_digits()
    images = np.kron(images / 8 - 1, np.ones((1, 4, 4, 3))).astype(np.float32)
    parts = np.split(np.random.default_rng(0).permutation(len(images)), [1024, 1280])
    return tuple({"image": images[rows], "label": labels[rows]} for rows in parts)
