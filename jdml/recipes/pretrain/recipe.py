"""The main flow of ``jdml train``: initialize, train, generate a sample, and report."""

import dataclasses
import functools
from collections.abc import Mapping

import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx
from jax.experimental import multihost_utils

from jdml.compiler.fallback import call_with_fallback
from jdml.models import Transformer, generate
from jdml.models.pretrained.to_hf_config import write_config
from jdml.recipes.data.token_stream import decode
from jdml.recipes.export.byte_tokenizer import ByteTokenizer
from jdml.recipes.job.job import Job
from jdml.recipes.pipeline import Outcome, exporter, report, run_command, show_costs
from jdml.recipes.preflight.memory import MemoryProfile, Prompts
from jdml.recipes.pretrain.defaults import PretrainDefaults
from jdml.recipes.pretrain.options import PretrainOptions
from jdml.recipes.run.training import fit
from jdml.runtime.out_of_memory import needing_memory
from jdml.sharding import init, use_rules
from jdml.sharding.platforms import fast_compile_options
from jdml.train.monitor.progress import log_if_slow
from jdml.train.monitor.report import comparison
from jdml.train.running.result import get_lazy_rows
from jdml.trainer import Trainer


def pretrain(options: PretrainOptions) -> None:
    """Runs ``jdml train``.

    Raises:
      ValueError: the options, the data or the folder cannot be used; nothing has been trained.
      StoppedError: Ctrl-C or SIGTERM has stopped the run; the same call continues it.
    """
    run_command(options, PretrainDefaults, memory_profile, _run)


def _run(job: Job[PretrainOptions], *baselines: Job[PretrainOptions]) -> None:
    is_exported = _can_export(job)
    outcomes = {x.name: _train(x, is_exported, with_sample=x is job) for x in (job, *baselines)}
    name = ", ".join(source.name for source in job.data.read)
    unit = "nats per byte" if isinstance(job.data.tokenizer, ByteTokenizer) else "nats per token"
    summary = _summary(job, outcomes, unit)
    report(job, outcomes, summary, title=f"Training on {name}", unit=unit, is_exported=is_exported)


def _train(job: Job[PretrainOptions], is_exported: bool, with_sample: bool) -> Outcome:
    with log_if_slow(job.console.print, "preparing the model"):
        mesh, rules = job.layout.mesh, job.layout.rules
        model = init(
            lambda: _new_model(job), mesh, rules, compiler_options=fast_compile_options(mesh)
        )
    export = exporter(job, model) if is_exported else None

    program = job.program(model)
    options = job.trainer_options(program)
    trainer = Trainer(program.params, program.loss_fn, job.optimizer(), job.example(), **options)
    show_costs(job, program)
    result, saved = fit(job, trainer)

    model = program.model_of(result.params)
    if export is not None:
        export(model, step=result.step)
    return Outcome(get_lazy_rows(result), saved, _sample(job, model) if with_sample else [])


def memory_profile(job: Job[PretrainOptions]) -> MemoryProfile:
    """Returns the memory profile of the job, computed from shapes without allocating weights."""
    num_tokens = job.options.sample_tokens
    prompts = Prompts(1, len(_prompt(job)[1]), num_tokens) if num_tokens else None
    return MemoryProfile.of_job(job, lambda: _new_model(job), prompts)


def _new_model(job: Job[PretrainOptions]) -> Transformer:
    config = dataclasses.replace(job.model_config, **job.layout.changes)
    return Transformer(config, rngs=nnx.Rngs(job.options.seed))


def _can_export(job: Job[PretrainOptions]) -> bool:
    try:
        write_config(job.model_config, None)
    except ValueError as error:  # no family of transformers has this shape
        job.console.print(f"Only the checkpoints will hold the model: {error}")
        return False
    return True


def _prompt(job: Job[PretrainOptions]) -> tuple[str, np.ndarray]:
    """The text that the sample continues, and its tokens."""
    text, tokenizer = job.options.prompt or "\n", job.data.tokenizer
    return text, np.zeros(1, np.int32) if tokenizer is None else tokenizer.encode(text)


def _sample(job: Job[PretrainOptions], model: Transformer) -> list[str]:
    options, layout, data = job.options, job.layout, job.data
    if not options.sample_tokens:
        return []
    prompt, tokens = _prompt(job)
    with needing_memory("The sample", "give --sample-tokens 0"):
        with use_rules(layout.mesh, layout.sample_rules):
            ids, key = jnp.asarray(tokens)[None], jax.random.key(options.seed)
            sample = functools.partial(
                generate, model, ids, options.sample_tokens, key, temperature=0.7
            )
            new = call_with_fallback("the sample", layout.mesh, sample)
        text = decode(data, np.asarray(multihost_utils.process_allgather(new, tiled=True))[0])
    text = f"Sample: {text}" if data.tokenizer is None else f"Sample:\n{prompt}{text}"
    return ["", *text.split("\n")]


def _summary(job: Job[PretrainOptions], outcomes: Mapping[str, Outcome], unit: str) -> list[str]:
    name, end = job.name, outcomes[job.name].saved
    if len(outcomes) == 2:
        return [comparison(name, [end], "exact", [outcomes["exact"].saved], unit)]
    if job.data.held_out:
        return [f"{name}: validation loss {end['val_loss']:.4f} {unit}"]
    return [f"{name}: loss {end['train_loss']:.4f} {unit} on training data; none was held out"]
