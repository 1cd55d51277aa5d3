"""Gives a published ResNet a new head, and trains it until the validation accuracy stops rising.

jdml launch -n 2 -- experiments/pretrained/run.py
"""

import runpy
from pathlib import Path

if __name__ == "__main__":
    runpy.run_path(str(Path(__file__).parents[1] / "start.py"), {"script": __file__}, "__main__")

import jax
import numpy as np
import optax

import jdml
from examples.fine_tune import FROM_TORCH, ResNet
from experiments.pretrained.config import Config
from experiments.pretrained.data import Batch, download_weights, read_data
from experiments.results import make_console
from experiments.same_options import check_same_options
from jdml.aggregate import mean_gradients
from jdml.communicate.codecs import int8


def loss_fn(model: ResNet, batch: Batch) -> tuple[jax.Array, dict[str, jax.Array]]:
    logits = model(batch["image"])
    loss = optax.softmax_cross_entropy_with_integer_labels(logits, batch["label"]).mean()
    return loss, {"accuracy": (logits.argmax(-1) == batch["label"]).mean()}


def main(config: Config) -> None:
    if jdml.initialize().num_processes == 1:
        jax.config.update("jax_num_cpu_devices", config.simulate)  # accelerators ignore it
    training, validation, _ = read_data()

    def batch_at(step: int) -> Batch:
        epoch, number = divmod(step, 16)
        rows = np.random.default_rng(epoch).permutation(1024).reshape(16, 64)[number]
        return {name: x[rows] for name, x in training.items()}

    stored_options = check_same_options(
        config,
        {config.out: 16 * config.epochs},
        make_console(),
        length="epochs",
        may_grow=["patience"],
    )
    codec = None if config.exact else int8()
    optimizer = optax.chain(mean_gradients("data", codec), optax.adam(config.learning_rate))
    trainer = jdml.Trainer(
        ResNet, loss_fn, optimizer, batch_at(0), frozen="^(conv1|bn1|stages/1)/", loss_per_part=True
    )
    trainer.load(download_weights(), rename=FROM_TORCH, transpose="kernel", skip="^fc/|num_batches")
    trainer.fit(
        batch_at,
        config.out,
        epochs=config.epochs,
        steps_per_epoch=16,
        validation=validation,
        best="val_accuracy",
        best_mode="max",
        patience=config.patience,
        save_every=16,
        **stored_options,
    )
