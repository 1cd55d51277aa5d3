"""The programs that wrote some samples of releases 0.1 (65b9c33), 0.3 (c5e7cc6f), 0.4 (20d65f4c).

With a release first on ``sys.path``, ``python runs_0_1_and_0_4.py`` writes its samples into the
working directory, which needs ``base`` and ``notes.jsonl`` of ``stored/0.2``. Each run stops after
3 of 6 steps. The samples lack the runs' locks and the writer's own paths.

========================  ============================================================
sample                    content
========================  ============================================================
``0.1/trained``           ``jdml train`` with local steps and error feedback
``0.1/tuned``             ``jdml finetune``
``0.1/estimators.pickle`` fitted estimators, with their predictions; also of 0.3
``0.4/adapted``           LoRA, which did not reach ``nnx.LinearGeneral``
``0.4/private``           a private run on ``spaced.csv``; quotes after spaces were text
========================  ============================================================
"""

import contextlib
import importlib
import pickle
import signal
from pathlib import Path
from unittest import mock

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import nnx
from rich.console import Console

import jdml
from jdml.cli.main import main
from jdml.models import add_lora
from jdml.train import Checkpointer, all_but

STOPPED_AT, NUM_STEPS = 3, 6

_COMMON = "--simulate 2 --steps 6 --save-every 2 --keep 1"
_TRAIN = (
    f"train {_COMMON} --tokenizer base --model.embed-dim 8 --model.num-heads 2 "
    "--model.mlp-dim 8 --model.num-layers 1 --sample-tokens 0"
)
TRAINED = (
    f"{_TRAIN} --data notes.jsonl --out trained --batch 4 --seq-len 16 --method local --every 2"
)
PRIVATE = (
    f"{_TRAIN} --data spaced.csv --validation notes.jsonl --out private --batch 16 --seq-len 24 "
    "--mesh.model 1 --privacy.epsilon 2"
)
TUNED = (
    f"finetune {_COMMON} --model base --data notes.jsonl --out tuned --rank 2 --batch 4 "
    "--seq-len 32 --samples 0"
)

BATCHES = list(np.float32(np.cos(np.arange(6 * 4 * 3 * 4) ** 1.5)).reshape(6, 4, 3, 4))
ROWS = np.cos(np.arange(60) ** 1.5).reshape(20, 3)
LABELS = (ROWS.sum(axis=1) > 0).astype(int)


class Model(nnx.Module):
    def __init__(self):
        rngs = nnx.Rngs(0)
        self.mix = nnx.LinearGeneral(4, 4, rngs=rngs)
        self.norm = nnx.BatchNorm(4, momentum=0.5, rngs=rngs)
        self.out = nnx.Linear(4, 4, rngs=rngs)

    def __call__(self, x):
        return self.out(self.norm(jnp.tanh(self.mix(x))))


def loss_fn(model, x):
    return jnp.mean((model(x) - x[..., ::-1]) ** 2)


def make_adapted_trainer():
    return jdml.Trainer(
        lambda: add_lora(Model(), rank=2),
        loss_fn,
        optax.adamw(0.05),
        BATCHES[0],
        frozen=all_but("lora"),
        ema=0.8,
        mesh={"data": 2},
        console=Console(quiet=True),
    )


def fit_adapted(folder, **options):
    validation = {"validation": BATCHES[:1], "eval_every": 2, "best": "val_loss"}
    return make_adapted_trainer().fit(BATCHES, folder, NUM_STEPS, **validation, **options)


@contextlib.contextmanager
def stopping():
    """Sends Ctrl-C while the step before ``STOPPED_AT`` is saved."""
    save = Checkpointer.save

    def save_after_signal(self, step, *args, **kwargs):
        if step == STOPPED_AT - 1 and self.folder.name == "checkpoints":
            signal.raise_signal(signal.SIGINT)
        return save(self, step, *args, **kwargs)

    with (
        mock.patch.object(Checkpointer, "save", save_after_signal),
        contextlib.suppress(SystemExit),
    ):
        yield


def write_estimators():
    package = importlib.import_module("jdml.train.estimators")
    fitted = []
    for kind in (package.LogisticRegression, package.LinearSVC, package.Ridge):
        estimator = kind().fit(ROWS, LABELS)
        fitted.append((estimator, estimator.predict(ROWS).tolist()))
    Path("estimators.pickle").write_bytes(pickle.dumps(fitted))


def write_0_1():
    write_estimators()
    for command in (TRAINED, TUNED):
        with stopping():
            main(command.split())


def write_0_4():
    with stopping():
        fit_adapted("adapted", save_every=2, keep=1)
    rows = [f'{n}, "note {n} is {("even", "odd")[n % 2]}"\n' for n in range(100)]
    Path("spaced.csv").write_text("".join(["id, text\n", *rows]), "utf-8")
    with stopping():
        main(PRIVATE.split())


if __name__ == "__main__":
    jax.config.update("jax_num_cpu_devices", 2)
    {"0.1.0": write_0_1, "0.3.0": write_estimators, "0.4.0": write_0_4}[jdml.__version__]()
