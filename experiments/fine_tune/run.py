"""Fine-tunes a pretrained language model, with compressed gradients between the workers.

python experiments/fine_tune/run.py --help
"""

import dataclasses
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
import optax
from flax import nnx
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P
from rich.console import Console

sys.path.insert(0, str(Path(__file__).parents[2]))  # the repository's root, for `experiments`

from experiments.fine_tune.config import Config
from experiments.fine_tune.samples import Answers
from experiments.fine_tune.text import LIBRARY, Text, prepared_text
from experiments.train_lm.run import BATCH_AXES, build_mesh, check_sizes, learning_rate
from jdml.aggregate import mean_gradients
from jdml.communicate import codecs, error_feedback
from jdml.models import (
    Transformer,
    TransformerConfig,
    add_lora,
    check_export,
    load_pretrained,
    pretrained_config,
    save_adapters,
    save_pretrained,
    training_loss,
)
from jdml.recipes.options import run
from jdml.runtime.hosts import check_fingerprint, initialize
from jdml.sharding import overlap_options, presets
from jdml.train import STOPPED, Checkpointer, MetricsLog, all_but, fit, make_evaluate, make_step
from jdml.train.data import PackedBatches, TokenizedDocuments, describe_documents, show_documents
from jdml.train.loop import format_bytes
from jdml.train.monitor.report import write_report
from jdml.train.step import Init, TrainStep

RULES = presets.fsdp_tensor()


def main(config: Config) -> None:
    """The whole run: text, model, training, answers before and after, a report, the saved model."""
    if initialize().num_processes == 1:
        jax.config.update("jax_num_cpu_devices", config.simulate)
    console = Console(quiet=jax.process_index() != 0, highlight=False, markup=False, soft_wrap=True)
    mesh = build_mesh(config.mesh)
    check_fingerprint(dataclasses.asdict(config))
    try:
        check_sizes(config, mesh)
    except ValueError as error:  # raised by another experiment's code; raised here, it is one line
        raise ValueError(str(error)) from None
    changes = model_changes(config, mesh)
    shape = pretrained_config(config.model, **changes)
    identity = {"model": dataclasses.asdict(shape), **config.identity()}
    check_resumption(config, identity, shape)
    text = prepared_text(config, shape, console.print)
    tokenizer = text.tokenizer
    if text.has_conversations:
        tokenizer = dataclasses.replace(tokenizer, stop=tokenizer.stop_of_answers)
    if config.show:
        console.print("\n\n".join(show_documents(x, tokenizer, config.show) for x in text.read))
        return
    console.print(
        f"{config.model}: {shape.num_params:,} parameters\n"
        + "".join(f"{describe_documents(part)}\n" for part in text.read)
        + "".join(f"validation on {x.name}: {len(x):,} documents\n" for x in text.held_out)
        + f"{mesh.devices.size} {mesh.devices.flat[0].platform} devices as "
        + " × ".join(f"{axis}={size}" for axis, size in mesh.shape.items())
    )

    model = load_pretrained(config.model, mesh, RULES, frozen_dtype=config.frozen_dtype, **changes)
    save_dtype = dtype_to_save(config, model)
    check_export(model, config.out / "model", dtype=save_dtype)
    identity["weights"] = sum_of_bits(nnx.state(model))
    if config.rank:
        model = add_lora(model, config.rank, targets=config.targets, key=config.seed)
    answers = Answers(text.held_out, config.samples, config.sample_tokens, tokenizer, mesh, RULES)
    rows, model = train(config, identity, model, mesh, text, answers, console)

    first, last = rows[0], rows[-1]
    lines = [
        f"Validation loss {first['val_loss']:.3f} before and {last['val_loss']:.3f} nats per token "
        f"after {config.steps} steps; each device sent {format_bytes(last['bytes_sent'])}.",
        *answers.compared(),
    ]
    if config.rank:
        save_adapters(model, config.out / "adapters")
    files = tokenizer.files() if text.has_conversations else {}
    save_pretrained(model, config.out / "model", dtype=save_dtype, merge_adapters=True, files=files)
    if jax.process_index() == 0:
        report = write_report(
            config.out / "report",
            {"fine-tuning": rows},
            lines,
            title=f"fine_tune on {', '.join(map(str, config.data)) or LIBRARY}",
        )
        console.print("\n".join(lines))
        console.print(f"Report: {report}/summary.txt, loss.png; model: {config.out / 'model'}")
        console.print(f'Ask the model: jdml generate {config.out} "your question"')


def model_changes(config: Config, mesh: Mesh) -> dict[str, Any]:
    """The fields of the pretrained model's configuration that the options and the devices set."""
    on_cpu = mesh.devices.flat[0].platform == "cpu"
    return {
        "dtype": config.dtype or ("float32" if on_cpu else "bfloat16"),
        "remat": config.remat or ("dots" if config.frozen_dtype == "float32" else "full"),
    }


def dtype_to_save(config: Config, model: Transformer) -> str | None:
    """The dtype of the saved model; None keeps every bit."""
    name = config.save_dtype or (None if config.frozen_dtype == "float32" else "base")
    return model.origin.dtype if name == "base" and model.origin else name


def sum_of_bits(params: Any) -> int:
    """Sum of all parameters' bits, modulo 2³²; detects other weights, however they are sharded."""
    return sum(int(_bits_of_parameter(x)) for x in jax.tree.leaves(params)) % 2**32


@jax.jit
def _bits_of_parameter(x: jax.Array) -> jax.Array:
    def total(x: jax.Array) -> jax.Array:
        bits = jax.lax.bitcast_convert_type(x, f"uint{8 * x.dtype.itemsize}")
        return jnp.sum(bits, dtype=jnp.uint32)

    # Stacked kernels are summed layer by layer, because XLA copies what it sums on a CPU.
    return total(jax.lax.map(total, x) if x.ndim > 2 else x)


@dataclasses.dataclass(frozen=True)
class Defaults:
    """Tells a checkpoint the defaults of the fields that a model's configuration has gained."""

    model: TransformerConfig


def check_resumption(config: Config, identity: dict[str, Any], shape: TransformerConfig) -> None:
    """Raises an error for the folder of another run, or if ``--resume`` does not match the folder.

    Whether the initial weights are the same can only be checked after loading them.
    """
    saved = Checkpointer(config.out / "checkpoints", read_only=True)
    latest = saved.latest_step()
    if latest is not None:
        began = (saved.about(latest)["config"] or {}).get("weights")
        Checkpointer(
            saved.folder, identity | {"weights": began}, read_only=True, defaults_of=Defaults(shape)
        )
    if latest is not None and config.resume == "never":
        raise ValueError(
            f"{config.out} already contains a run (step {latest}), which --resume never does not "
            "continue. Choose another --out."
        )
    if latest is None and config.resume == "must":
        raise ValueError(f"{config.out} contains no checkpoint; leave out --resume must.")


def optimizer(config: Config) -> optax.GradientTransformation:
    """The chain: aggregation, then optimisation."""
    codec = None if config.codec == "none" else error_feedback(getattr(codecs, config.codec)())
    return optax.chain(
        mean_gradients("data", codec),
        optax.clip_by_global_norm(config.clip),
        optax.adam(learning_rate(config.schedule, config.steps)),
    )


def max_counted(parts: Sequence[TokenizedDocuments], seq_len: int) -> int | None:
    """Twice the mean number of tokens with a loss per row, if this saves half of the head."""
    share = max(int(part.num_counted().sum()) / part.num_tokens for part in parts)
    most = max(16 * math.ceil(2 * share * seq_len / 16), *(x.most_counted() for x in parts))
    return most if most <= seq_len // 2 else None


def build_step(
    config: Config, mesh: Mesh, graphdef: Any
) -> tuple[Callable[..., Any], Init, TrainStep]:
    """The loss, and ``init`` and ``step`` of ``make_step``."""

    def loss_fn(params: Any, batch: Any, key: jax.Array | None) -> tuple[jax.Array, Any]:
        return training_loss(
            nnx.merge(graphdef, params),
            batch["inputs"],
            batch["targets"],
            batch["weights"],
            segment_ids=batch["segment_ids"],
            places=batch.get("places"),
            key=key,
        )

    init_state, step = make_step(
        loss_fn,
        optimizer(config),
        mesh,
        rules=RULES,
        batch_axes=("fsdp",),
        accumulate=config.accumulate,
        frozen=all_but("/lora/") if config.rank else None,
        compiler_options=overlap_options(mesh),
    )
    return loss_fn, init_state, step


def train(
    config: Config,
    identity: dict[str, Any],
    model: Transformer,
    mesh: Mesh,
    text: Text,
    answers: Answers,
    console: Console,
) -> tuple[list[dict[str, Any]], Transformer]:
    """Trains from the newest checkpoint, if any; returns the log, from step 0, and the model."""
    trained, held_out = text.trained, text.held_out
    placed = NamedSharding(mesh, P(BATCH_AXES))
    sizes = (config.batch, config.seq_len)
    options = {"sharding": placed, "max_counted": max_counted(trained + held_out, config.seq_len)}
    batches = PackedBatches(trained, *sizes, config.seed, mix=config.mix, **options)
    valid = PackedBatches(held_out, *sizes, shuffle=False, **options)
    graphdef, params = nnx.split(model)
    loss_fn, init_state, step = build_step(config, mesh, graphdef)
    measure = make_evaluate(loss_fn, mesh, RULES)

    def evaluate(params: Any) -> dict[str, float]:
        return measure(params, valid.one_epoch(config.eval_batches))

    def whole(state: Any) -> Any:
        return step.whole(step.consensus(state)[0])

    with Checkpointer(
        config.out / "checkpoints", identity, keep=config.keep, defaults_of=Defaults(model.config)
    ) as checkpointer:
        checkpointer.claim()
        abstract = init_state.abstract(params, config.seed)
        checkpointer.check_room(abstract)
        before = evaluate(params)
        console.print(f"before: {', '.join(f'{k} {v:.3f}' for k, v in before.items())}")
        answers.write("before", model)
        if checkpointer.latest_step() is None:
            state = init_state(params, config.seed)
        else:
            state, position, latest = checkpointer.restore(abstract, residual=config.residual)
            batches.restore(position)
            console.print(f"resumed at step {latest} of {config.steps}")
        with MetricsLog(
            config.out / "metrics.jsonl", int(state.step), write=jax.process_index() == 0
        ) as log:
            result = fit(
                step,
                state,
                batches,
                config.steps,
                mesh=mesh,
                checkpointer=checkpointer,
                save_every=config.save_every,
                evaluate=lambda state: evaluate(whole(state)),
                eval_every=config.eval_every,
                log=log,
                tokens_per_step=batches.tokens_per_batch,
                name="fine-tuning",
                console=console,
            )
            rows = [{"step": 0, "loss": None, "bytes_sent": 0, **before}, *log.rows]
    if not result.finished:
        console.print(f"Stopped and saved in {config.out}; run the same command again to continue.")
        sys.exit(STOPPED)
    model = nnx.merge(graphdef, whole(result.state))
    answers.write("after", model)
    return rows, model


if __name__ == "__main__":
    run(main, Config)
