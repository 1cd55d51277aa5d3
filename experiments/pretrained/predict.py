"""Classifies the test images with the best model of a run, in plain Flax on one device.

python experiments/pretrained/predict.py
"""

import dataclasses
import runpy
from pathlib import Path

if __name__ == "__main__":
    runpy.run_path(str(Path(__file__).parents[1] / "start.py"), {"script": __file__}, "__main__")

import jdml
from examples.fine_tune import ResNet
from experiments.pretrained.data import read_data
from jdml.recipes.options import Options


@dataclasses.dataclass(frozen=True)
class Config(Options):
    """Classifies the test images with the best model of a run."""

    run: Path = Path("runs/pretrained")
    """Folder of the run."""


def main(config: Config) -> None:
    *_, test = read_data()
    model = jdml.load(ResNet, config.run, step="best")
    model.eval()
    right = model(test["image"]).argmax(-1) == test["label"]
    print(f"{right.sum()} of {len(right)} test images are right")
