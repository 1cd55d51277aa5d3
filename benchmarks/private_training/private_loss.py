"""The validation loss of a private fine-tuning of Pythia-14M, by ε and by its settings.

    python -m benchmarks.private_loss

Adapters learn first sentences of the docstrings in Python's standard library, which stand for
private documents. ``jdml finetune`` lacks this family, so the program takes the command's adapters,
optimizer, schedule, sampler and accountant, and a step of its own that is compiled once for all
settings. The vocabulary is cut to the tokens of these public sentences, because the whole head
would take four fifths of the operations. The same command goes on after a stop.
"""

import dataclasses
import functools
import json
import math
import random
import re
import sysconfig
from pathlib import Path
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from huggingface_hub import snapshot_download
from jax.flatten_util import ravel_pytree
from tokenizers import Tokenizer

from benchmarks.fine_tune import pythia
from jdml.recipes.methods import ScheduleConfig, learning_rate
from jdml.recipes.options import Folder, Options, run
from jdml.train import PoissonSampler, noise_for

LENGTH, NUM_TRAINED, NUM_HELD_OUT = 12, 1024, 400
RANK, MICRO_BATCH, DELTA = 8, 16, 1e-5


class Trial(NamedTuple):
    """The settings of one run; without an ε it has no clipping of documents and no noise."""

    epsilon: float | None = 3
    batch: int = 128
    passes: float = 10
    clip_norm: float = 0.1
    rate: float = 0.001
    seed: int = 0


TRIALS = [
    *(Trial(epsilon) for epsilon in (1, 3, 8, None)),
    *(Trial(seed=1), Trial(batch=64), Trial(batch=256), Trial(passes=5), Trial(passes=20)),
    *(Trial(clip_norm=50), Trial(rate=0.0031)),
]


@dataclasses.dataclass(frozen=True)
class Config(Options):
    """Fine-tunes Pythia-14M at each ε, and with other settings than the defaults."""

    out: Folder = Path("runs/private_loss")
    """Folder for the results."""


def sentences(tokenizer: Tokenizer) -> np.ndarray:
    """Different sentences, int [documents, LENGTH + 1]; token 0 begins, ends and pads each."""
    root = Path(sysconfig.get_path("stdlib"))
    files = sorted([*root.glob("*.py"), *root.glob("*/*.py")])
    kept = [x for x in files if x.parent.name not in ("test", "site-packages")]
    source = "\n".join(x.read_text(encoding="utf-8", errors="replace") for x in kept)
    texts = sorted(set(re.findall(r'"""([A-Z][ -!#-~]{20,70}\.)(?:"""|\n)', source)))
    short = [ids for text in texts if len(ids := tokenizer.encode(text).ids) < LENGTH]
    drawn = random.Random(0).sample(short, NUM_TRAINED + NUM_HELD_OUT)
    return np.array([[0, *ids] + [0] * (LENGTH - len(ids)) for ids in drawn])


class FineTuning:
    """The frozen model, the documents, and the adapters as one vector."""

    def __init__(self, folder: Path) -> None:
        self.config, weights = pythia.load(folder)
        rows = sentences(Tokenizer.from_file(str(folder / "tokenizer.json")))
        self.tokens = np.unique(rows)
        self.trained, self.held_out = np.split(np.searchsorted(self.tokens, rows), [NUM_TRAINED])
        draws, adapters = np.random.default_rng(0), {}
        for name, x in weights.items():
            if "embed" in name:
                weights[name] = x[self.tokens]
            elif x.ndim == 2:
                layer, (outputs, inputs) = name.removesuffix(".weight"), x.shape
                adapters[f"{layer}.lora_a"] = draws.uniform(-1, 1, (inputs, RANK)) / inputs**0.5
                adapters[f"{layer}.lora_b"] = np.zeros((RANK, outputs))
        self.weights = jax.device_put(weights)
        self.first, self._unravel = ravel_pytree(jax.device_put(adapters))

    @functools.partial(jax.jit, static_argnums=0)
    def _clipped_sum(self, weights: Any, vector: Any, rows: Any, present: Any, clip: float) -> Any:
        """The sum of the rows' clipped gradients, and each row's loss and norm."""

        def loss(adapters: Any, row: jax.Array) -> jax.Array:
            losses = pythia.token_losses(self.config, weights | adapters, row[None])
            return losses.mean(where=(row[:-1] > 0) | (row[1:] > 0))

        losses, grads = jax.vmap(jax.value_and_grad(loss), (None, 0))(self._unravel(vector), rows)
        norms = jax.vmap(optax.tree.norm)(grads)
        factors = present * jnp.minimum(1, clip / norms)
        total = jax.tree.map(lambda g: jnp.tensordot(factors, g, 1), grads)
        return ravel_pytree(total)[0], losses, norms

    def _in_micro_batches(self, vector: Any, rows: np.ndarray, clip: float) -> list[Any]:
        numbers = np.arange(math.ceil(len(rows) / MICRO_BATCH) * MICRO_BATCH)
        return [
            self._clipped_sum(self.weights, vector, rows[x % len(rows)], x < len(rows), float(clip))
            for x in numbers.reshape(-1, MICRO_BATCH)
        ]

    def evaluate(self, vector: Any) -> dict[str, float]:
        """The mean loss per token of a held-out document, and the median norm of its gradient."""
        _, losses, norms = zip(*self._in_micro_batches(vector, self.held_out, 1), strict=True)
        return {"loss": float(np.mean(losses)), "norm": float(np.median(norms))}

    def train(self, trial: Trial) -> dict[str, float]:
        steps = math.ceil(trial.passes * NUM_TRAINED / trial.batch)
        sampler = PoissonSampler(self.trained, trial.batch, insecure_seed=trial.seed)
        noise, clip = 0.0, math.inf
        if trial.epsilon:
            noise = noise_for(trial.epsilon, DELTA, sampler.sampling_rate, steps)
            clip = trial.clip_norm
        schedule = ScheduleConfig(trial.rate, min(max(10, steps // 20), steps // 2))
        tx = optax.chain(optax.clip_by_global_norm(1), optax.adam(learning_rate(schedule, steps)))
        vector, state, draws = self.first, tx.init(self.first), np.random.default_rng(trial.seed)
        for _ in range(steps):
            rows, present = next(sampler)
            total = sum(x[0] for x in self._in_micro_batches(vector, rows[present], clip))
            total += noise * trial.clip_norm * draws.standard_normal(vector.size, np.float32)
            update, state = tx.update(total / trial.batch, state)
            vector += update
        return self.evaluate(vector) | {"noise": noise, "steps": steps}


def main(config: Config) -> None:
    patterns = ["*.json", "*.safetensors"]
    tuning = FineTuning(Path(snapshot_download("EleutherAI/pythia-14m", allow_patterns=patterns)))
    print(f"{len(tuning.tokens)} tokens; before: {tuning.evaluate(tuning.first)}")
    config.out.mkdir(parents=True, exist_ok=True)
    for trial in TRIALS:
        if not (file := config.out / f"{'-'.join(map(str, trial))}.json").exists():
            file.write_text(json.dumps(tuning.train(trial)))
        print(trial, file.read_text(), flush=True)


if __name__ == "__main__":
    run(main, Config)
