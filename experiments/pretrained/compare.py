"""Compares the loaded Flax model with timm's own, on scikit-learn's two photographs.

pip install timm && python experiments/pretrained/compare.py
"""

import runpy
from pathlib import Path

if __name__ == "__main__":
    runpy.run_path(str(Path(__file__).parents[1] / "start.py"), {"script": __file__}, "__main__")

import jax
import numpy as np
import timm
import torch
from sklearn.datasets import load_sample_images

import jdml
from examples.fine_tune import FROM_TORCH, ResNet
from experiments.pretrained.data import MODEL, download_weights


def command() -> None:
    original = timm.create_model(f"hf-hub:{MODEL}", pretrained=True).eval()
    mean, deviation = original.pretrained_cfg["mean"], original.pretrained_cfg["std"]
    photographs = np.stack(load_sample_images().images)[:, ::2, ::2] / 255
    images = ((photographs - mean) / deviation).astype(np.float32)
    expected = original(torch.from_numpy(images).permute(0, 3, 1, 2)).detach().numpy()

    file = download_weights()
    model = jdml.load(
        lambda: ResNet(1000), file, rename=FROM_TORCH, transpose="kernel", skip="num_batches"
    )
    model.eval()
    with jax.default_matmul_precision("highest"):  # accelerators would use fewer bits
        logits = np.asarray(model(images))
    print(f"classes: {logits.argmax(-1)} in Flax, {expected.argmax(-1)} in PyTorch")
    print(f"logits of up to {abs(expected).max():.1f} differ by {abs(logits - expected).max():.1e}")
    np.testing.assert_allclose(logits, expected, atol=1e-3)
