"""Builds the initial model of ``jdml finetune``: pretrained weights and LoRA adapters."""

import dataclasses
from collections.abc import Callable

import jax
import jax.numpy as jnp
from flax import nnx

from jdml.models import Transformer, add_lora, load_adapters, load_pretrained
from jdml.models.pretrained.quantized_shapes import abstract_decoder
from jdml.recipes.data.documents import TokenizedDataset
from jdml.recipes.export.save import protect_inputs, sum_of_bits
from jdml.recipes.finetune.adapters import check_base, unlearnt_tokens
from jdml.recipes.finetune.defaults import model_changes
from jdml.recipes.finetune.options import FinetuneOptions
from jdml.recipes.job.job import Job
from jdml.recipes.resolve.run_metadata import newest_record
from jdml.runtime.messages import barrier
from jdml.runtime.printable import printable


def first_model(job: Job[FinetuneOptions]) -> tuple[Job[FinetuneOptions], Transformer]:
    """Loads the initial model onto the job's mesh.

    Returns:
      The job, updated with the weights' checksum and the tokens to train; and the model.
    """
    options = job.options
    layout = job.layout
    changes = model_changes(options, layout.platform) | layout.changes
    job.console.print(f"Loading the weights of {options.model}")
    model = load_pretrained(
        options.model, layout.mesh, layout.rules, frozen_dtype=options.frozen_dtype, **changes
    )
    barrier("loaded", timeout=None)  # a host's download may outlast a collective's time limit
    if options.adapter is not None:
        model = load_adapters(model, options.adapter, dropout=options.dropout, check_base=False)
        # A resumed run checks the weights against its checkpoint's checksum instead.
        if not newest_record(job.folder):
            check_base(model, options.adapter, job.console.print)
    elif options.rank and options.train_tokens is None:
        options = dataclasses.replace(options, train_tokens=_choose_tokens(job, model))
    protect_inputs([options.model, options.adapter], [options.out, options.islands.store])
    identity = {**options.identity(), **job.identity, "weights": sum_of_bits(model)}
    job = dataclasses.replace(job, options=options, identity=identity)
    if options.adapter is None:
        model = _with_new_adapters(job, model)
    return job, model


def model_to_trace(job: Job[FinetuneOptions]) -> Callable[[], Transformer]:
    """A function that builds a model of the run's shapes, and reads no weights."""
    layout = job.layout
    dtype = job.options.frozen_dtype
    config = dataclasses.replace(job.model_config, **layout.changes)
    graphdef, shapes = nnx.split(abstract_decoder(config, layout.mesh, layout.rules, dtype))

    def make_model() -> Transformer:
        zeros = jax.tree.map(lambda x: jnp.zeros(x.shape, x.dtype), shapes)
        return _with_new_adapters(job, nnx.merge(graphdef, zeros))

    return make_model


def _choose_tokens(job: Job[FinetuneOptions], model: Transformer) -> tuple[int, ...]:
    """Returns the default of ``--train-tokens``: added tokens with untrained embeddings."""
    assert isinstance(job.data, TokenizedDataset)
    if ids := unlearnt_tokens(model, job.data):
        names = printable(" ".join(map(job.data.tokenizer.model.id_to_token, ids)))
        option = f"--train-tokens {' '.join(map(str, ids))}"
        how = f"to train them, give {option}" if job.extensions else f"chosen: {option}"
        job.console.print(f"The model has not learned the tokens {names}; {how}")
    # With an extension (privacy or islands), no tokens are chosen: the choice would reveal a
    # private run's data, and differ between islands.
    return () if job.extensions else ids


def _with_new_adapters(job: Job[FinetuneOptions], model: Transformer) -> Transformer:
    options = job.options
    if not options.rank:
        return model
    settings = {name: getattr(options, name) for name in ("alpha", "targets", "dropout")}
    return add_lora(
        model, options.rank, key=options.seed, tokens=options.train_tokens or (), **settings
    )
