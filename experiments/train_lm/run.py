"""Trains a transformer with compressed gradients, and compares it with an exact run.

python experiments/train_lm/run.py --help
"""

import dataclasses
import json
import math
import signal
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

if __name__ == "__main__":
    signal.signal(signal.SIGINT, signal.SIG_DFL)  # no traceback for Ctrl-C in the imports

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import nnx
from jax.experimental import multihost_utils
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P
from rich.console import Console

sys.path.insert(0, str(Path(__file__).parents[2]))  # the repository's root, for `experiments`

from experiments.train_lm.config import Config, MeshConfig, ScheduleConfig
from experiments.train_lm.content import content, run_name, topology
from jdml.aggregate import mean_gradients
from jdml.models import Transformer, generate, training_loss
from jdml.partition.sources.tokens import holds_tokens
from jdml.recipes.options import run
from jdml.runtime.hosts import check_fingerprint, initialize
from jdml.sharding import Rules, describe, init, make_mesh, overlap_options, presets, use_rules
from jdml.train import STOPPED, Checkpointer, MetricsLog, decay_mask, fit, make_evaluate, make_step
from jdml.train.data import Batches, Corpus, read_corpus
from jdml.train.monitor.report import comparison, write_report
from jdml.train.monitor.trackers import TensorBoard, Tracker, WeightsAndBiases
from jdml.train.step import Init, TrainStep

BATCH_AXES = ("data", "fsdp")


def main(config: Config) -> None:
    """The whole job: data, mesh, one or two runs, a generated text, a report."""
    content(config)  # raises errors for invalid options before anything is read or compiled
    trackers(config, "")  # raises an error if a package is missing
    start_devices(config)
    console = Console(quiet=jax.process_index() != 0, highlight=False, markup=False, soft_wrap=True)
    corpus = read_corpus(
        config.data,
        vocab_size=config.vocab_size,
        dtype=config.data_dtype,
        encoding=config.data_encoding,
    )
    config = dataclasses.replace(
        config, model=dataclasses.replace(config.model, vocab_size=corpus.vocab_size)
    )
    mesh = build_mesh(config.mesh)
    check_fingerprint(dataclasses.asdict(config))
    names = ["exact"] if config.codec == "none" else [run_name(config)]
    if config.codec != "none" and config.compare:
        names.append("exact")
    check_sizes(config, mesh)
    for name in names:
        check_resumption(config, name)
    train_part, held_out = corpus.split(config.holdout)
    console.print(
        f"{corpus.name}: {corpus.tokens.size:,} tokens; {config.model.num_params:,} parameters; "
        f"{mesh.devices.size} {mesh.devices.flat[0].platform} devices as "
        + " × ".join(f"{axis}={size}" for axis, size in mesh.shape.items())
    )

    rows, models = {}, {}
    for name in names:
        rows[name], models[name], finished = train(
            config, name, mesh, train_part, held_out, console
        )
        if not finished:
            console.print(
                f"Stopped and saved in {config.out}; run the same command again to continue."
            )
            sys.exit(STOPPED)

    if len(names) == 2:
        lines = [comparison(names[0], rows[names[0]], "exact", rows["exact"], unit(config))]
    else:
        (name,) = names
        lines = [f"{name}: validation loss {rows[name][-1]['val_loss']:.4f} {unit(config)}"]
    if config.sample_tokens:
        lines += ["", *sample(config, models[names[0]], mesh).splitlines()]
    if jax.process_index() == 0:
        report = write_report(
            config.out / "report",
            rows,
            lines,
            unit=unit(config),
            title=f"train_lm on {corpus.name}",
        )
        console.print("\n".join(lines))
        console.print(f"Report: {report}/summary.txt, loss.png, metrics.jsonl")


def start_devices(config: Config) -> None:
    """Connects to the other processes, if any, and simulates devices if there is no accelerator."""
    if initialize().num_processes == 1:
        jax.config.update("jax_num_cpu_devices", config.simulate)


def build_mesh(sizes: MeshConfig, devices: Sequence[jax.Device] | None = None) -> Mesh:
    """The mesh, including axes of size 1, so that the rules name the same axes everywhere."""
    devices = devices or jax.devices()
    model = sizes.model or math.gcd(2, len(devices))
    return make_mesh({"data": sizes.data, "fsdp": sizes.fsdp, "model": model}, devices=devices)


def check_sizes(config: Config, mesh: Mesh) -> None:
    """Raises an error if the batch is not divisible by the devices and micro-batches."""
    sizes = {axis: mesh.shape[axis] for axis in BATCH_AXES}
    parts = math.prod(sizes.values()) * config.accumulate
    if config.batch % parts:
        over = " × ".join(f"{axis}={size}" for axis, size in sizes.items())
        raise ValueError(
            f"--batch {config.batch} must be a multiple of {parts}: the mesh has {over}, and "
            f"--accumulate is {config.accumulate}."
        )


def check_resumption(config: Config, name: str) -> None:
    """Raises an error for another run's folder, or if ``--resume`` does not match the folder."""
    folder = config.out / name
    saved = Checkpointer(
        folder / "checkpoints", config.identity(name), read_only=True, defaults_of=config
    )
    latest = saved.latest_step()
    if latest is not None and config.resume == "never":
        raise ValueError(
            f"{folder} already contains a run (step {latest}), which --resume never does not "
            "continue. Choose another --out."
        )
    if latest is None and config.resume == "must":
        raise ValueError(f"{folder} contains no checkpoint to resume; leave out --resume must.")


def rules_of() -> Rules:
    """Rules for FSDP and tensor parallelism."""
    return presets.fsdp_tensor()


def optimizer(config: Config, name: str) -> optax.GradientTransformation:
    """The chain: aggregation, then optimisation."""
    exchange = mean_gradients("data")
    if name != "exact":
        exchange = mean_gradients("data", content(config), topology(config))
    return optax.chain(
        exchange,
        optax.clip_by_global_norm(config.clip),
        optax.adamw(
            learning_rate(config.schedule, config.steps),
            b2=0.95,
            weight_decay=config.weight_decay,
            mask=decay_mask,
        ),
    )


def learning_rate(schedule: ScheduleConfig, steps: int) -> optax.Schedule:
    """Warm-up and decay according to the options."""
    decay_steps = max(1, steps - schedule.warmup_steps)
    end = schedule.peak * schedule.final_fraction
    decay = {
        "cosine": optax.cosine_decay_schedule(schedule.peak, decay_steps, schedule.final_fraction),
        "linear": optax.linear_schedule(schedule.peak, end, decay_steps),
        "constant": optax.constant_schedule(schedule.peak),
    }[schedule.decay]
    warmup = optax.linear_schedule(0.0, schedule.peak, max(1, schedule.warmup_steps))
    return optax.join_schedules([warmup, decay], [schedule.warmup_steps])


def build_step(
    config: Config, name: str, mesh: Mesh, graphdef: nnx.GraphDef
) -> tuple[Callable[..., Any], Init, TrainStep]:
    """The loss, and ``init`` and ``step`` of ``make_step``; places no array."""

    def loss_fn(params: Any, batch: Any, key: jax.Array | None) -> tuple[jax.Array, Any]:
        model = nnx.merge(graphdef, params)
        weights = batch.get("weights")  # of an evaluation, whose last batch has empty rows
        return training_loss(model, batch["inputs"], batch["targets"], weights, key=key)

    return loss_fn, *make_step(
        loss_fn,
        optimizer(config, name),
        mesh,
        rules=rules_of(),
        batch_axes=("fsdp",),
        accumulate=config.accumulate,
        skip_not_finite=config.if_not_finite == "skip",
        compiler_options=overlap_options(mesh),
    )


def train(
    config: Config, name: str, mesh: Mesh, train_part: Corpus, held_out: Corpus, console: Console
) -> tuple[list[dict], nnx.Module, bool]:
    """One run, from its newest checkpoint or the seed; log, model, and whether it has finished."""
    folder, rules = config.out / name, rules_of()
    placed = NamedSharding(mesh, P(BATCH_AXES))
    batches = Batches(train_part, config.batch, config.seq_len, config.seed, sharding=placed)
    valid = Batches(held_out, config.batch, config.seq_len, shuffle=False, sharding=placed)
    with Checkpointer(
        folder / "checkpoints", config.identity(name), keep=config.keep, defaults_of=config
    ) as checkpointer:
        checkpointer.claim()
        latest = checkpointer.latest_step()
        model = init(lambda: Transformer(config.model, rngs=nnx.Rngs(config.seed)), mesh, rules)
        graphdef, weights = nnx.split(model)
        params = nnx.to_pure_dict(weights)
        loss_fn, init_state, step = build_step(config, name, mesh, graphdef)
        abstract = init_state.abstract(params, config.seed)
        if latest is None:
            checkpointer.check_room(abstract)
            state = init_state(params, config.seed)
            if name != "exact" or not config.compare:
                console.print(describe(state.params))
        else:
            state, position, latest = checkpointer.restore(abstract, residual=config.residual)
            batches.restore(position)
            console.print(f"{name}: resumed at step {latest} of {config.steps}")
        measure = make_evaluate(loss_fn, mesh, rules)
        with MetricsLog(
            folder / "metrics.jsonl",
            int(state.step),
            write=jax.process_index() == 0,
            trackers=trackers(config, name),
        ) as log:
            result = fit(
                step,
                state,
                batches,
                config.steps,
                mesh=mesh,
                checkpointer=checkpointer,
                save_every=config.save_every,
                evaluate=lambda s: measure(
                    step.consensus(s)[0], valid.one_epoch(config.eval_batches, padded=True)
                ),
                eval_every=config.eval_every,
                log=log,
                tokens_per_step=batches.tokens_per_batch,
                name=name,
                console=console,
                if_not_finite="back" if config.if_not_finite == "back" else "stop",
                profile=folder / "profile" if config.profile else None,
                profile_calls=config.profile,
            )
            trained = nnx.merge(graphdef, step.consensus(result.state)[0])
            return log.rows, trained, result.finished


def trackers(config: Config, name: str) -> list[Tracker]:
    """Additional destinations for the metrics of a run."""
    folder = config.out / name
    found: list[Tracker] = []
    if config.tensorboard:
        found.append(TensorBoard(folder / "tensorboard"))
    if config.wandb:
        options = json.loads(json.dumps(dataclasses.asdict(config), default=str))
        found.append(WeightsAndBiases(config.wandb, folder, name, options))
    return found


def unit(config: Config) -> str:
    """The unit of the loss."""
    return "nats per byte" if is_text(config) else "nats per token"


def is_text(config: Config) -> bool:
    """Whether each token is a byte."""
    return config.data is None or not holds_tokens(config.data)


def sample(config: Config, model: nnx.Module, mesh: Mesh) -> str:
    """Text, or token ids, that the model generates after the prompt."""
    prompt = np.frombuffer(config.prompt.encode() or b"\n", np.uint8).astype(np.int32)
    if not is_text(config):
        prompt = np.zeros(1, np.int32)
    with use_rules(mesh, rules_of().replace(batch=None)):
        tokens = generate(
            model,
            jnp.asarray(prompt)[None],
            config.sample_tokens,
            jax.random.key(config.seed),
            temperature=0.7,
        )
    ids = np.asarray(multihost_utils.process_allgather(tokens, tiled=True))[0]
    if not is_text(config):
        return "Sample: " + " ".join(map(str, ids))
    text = bytes(ids.astype(np.uint8)).decode(errors="replace")
    return "Sample:\n" + (config.prompt or "\n") + text


if __name__ == "__main__":
    run(main, Config)
