"""Local SGD, DiLoCo and SparseLoCo, compared with synchronous training of a transformer.

python experiments/local_sgd/run.py --help
"""

import dataclasses
import math
import runpy
import sys
from pathlib import Path
from typing import Any, NamedTuple

if __name__ == "__main__":
    runpy.run_path(str(Path(__file__).parents[1] / "start.py"), {"script": __file__}, "__main__")

import jax
import optax
from flax import nnx
from jax.sharding import Mesh
from rich.console import Console

import jdml
from experiments.hosts import make_worker_mesh
from experiments.local_sgd.config import Config, SmallConfig, is_small
from experiments.local_sgd.methods import Method, chain, inner
from experiments.local_sgd.report import Row, write_report
from experiments.results import make_console
from jdml.models import Transformer, next_token_loss
from jdml.recipes import options
from jdml.text import Batches, Corpus, read_corpus
from jdml.text.corpus import join_corpora
from jdml.train import STOPPED


def main(config: Config) -> None:
    """Trains with all selected methods, then writes a report on them."""
    if is_small(config):  # reads the command line again, with the small task's defaults
        config = options.parse(SmallConfig)
    config = config.quickly() if config.quick else config
    mesh = make_worker_mesh(config.workers)
    compare(config, mesh, make_console(soft_wrap=True))


def compare(config: Config, mesh: Mesh, console: Console) -> dict[str, list[Row]]:
    """The methods' logs, with a report on them; finished runs are read and not repeated."""
    task = make_task(config, mesh)
    console.print(task.summary)
    rows: dict[str, list[Row]] = {}
    for name in config.methods:
        method = config.method(name)
        rows[name] = train(task, method, config.folder(name, method), name, console)
        if rows[name][-1]["step"] < config.steps_of(method):
            console.print(
                f"Stopped and saved in {config.out}; run the same command again to continue."
            )
            sys.exit(STOPPED)
    title = f"{task.config.model.num_params:,} parameters on {task.corpus.name}"
    if jax.process_index() == 0:
        write_report(task.config, rows, console, title)
    return rows


class Task(NamedTuple):
    """The options, data, initial model and mesh that all methods share."""

    config: Config
    corpus: Corpus
    model: Transformer
    mesh: Mesh

    @property
    def summary(self) -> str:
        config = self.config
        return (
            f"{self.corpus.name}: {self.corpus.tokens.size:,} bytes; "
            f"{config.model.num_params:,} parameters; {config.workers} workers of "
            f"{config.batch_size // config.workers} × {config.seq_len} bytes a step"
        )


def make_task(config: Config, mesh: Mesh) -> Task:
    """Reads the text and creates the model."""
    if config.warmup_steps >= config.steps:
        raise ValueError(
            f"--warmup-steps {config.warmup_steps} must be less than --steps {config.steps}; pass "
            f"--warmup-steps {config.steps // 10}."
        )
    corpus = join_corpora([read_corpus(path) for path in config.data] or [read_corpus()])
    shape = dataclasses.replace(config.model, vocab_size=corpus.vocab_size)
    model = nnx.jit(lambda: Transformer(shape, rngs=nnx.Rngs(config.seed)))()
    return Task(dataclasses.replace(config, model=shape), corpus, model, mesh)


def make_chain(config: Config, method: Method) -> optax.GradientTransformation:
    """The method around clipping and its inner optimizer."""
    num_steps = config.steps_of(method)
    warmup_steps = config.warmup_steps
    if method.large_batch:  # a warm-up that is H times shorter ends at a much higher loss
        warmup_steps = min(warmup_steps, num_steps // 3)
    rate = optax.warmup_cosine_decay_schedule(0.0, method.peak, warmup_steps, num_steps)
    clip = optax.clip_by_global_norm(config.clip)
    return chain(method, clip, inner(method, rate, config.weight_decay))


def loss_fn(model: Transformer, batch: Any, key: jax.Array, training: bool) -> jax.Array:
    """Nats per byte; the key is that of dropout."""
    return next_token_loss(model, batch["inputs"], batch["targets"], key=key if training else None)


def train(task: Task, method: Method, folder: Path, name: str, console: Console) -> list[Row]:
    """The log of one run, which starts from its newest checkpoint or the seed, or has finished."""
    config = task.config
    text, held_out = task.corpus.split(config.holdout)
    # Worker k takes part k of each batch, so every method uses the same samples.
    batches = Batches(text, method.batch_factor * config.batch_size, config.seq_len, config.seed)
    valid = Batches(held_out, config.batch_size, config.seq_len, shuffle=False)
    validation = list(valid.one_epoch(config.eval_batches))
    trainer = jdml.Trainer(
        task.model,
        loss_fn,
        make_chain(config, method),
        batches.batch_at(0),
        mesh=task.mesh,
        key=config.seed,
        # On CPUs, one loss on a large batch exchanges activations. Per-worker losses give the same
        # gradient, unless dropout draws other masks for them.
        loss_per_part=config.model.dropout == 0,
        console=console,
    )
    # Evaluations take place at the end of a round, when most methods have one model.
    steps_per_round = method.every or 1
    eval_every = max(1, round(config.eval_every / steps_per_round)) * steps_per_round
    rows = trainer.fit(
        batches,
        folder,
        config.steps_of(method),
        validation=validation,
        eval_every=eval_every // method.batch_factor,
        save_every=math.ceil(config.save_every / method.batch_factor),
        keep=1,
        config=config.identity() | method.identity(),
        defaults_of=config,
        name=name,
    ).rows
    if rows[-1]["step"] < config.steps_of(method):
        return rows
    # A run that finished earlier may have logged its loss with another --eval-batches.
    return [*rows[:-1], rows[-1] | {"val_loss": trainer.evaluate(validation)["loss"]}]
