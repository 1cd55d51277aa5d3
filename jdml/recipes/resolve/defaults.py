"""The rules for unset options that both commands share; ``jobs.py`` has their order."""

import dataclasses
import functools
import math
from collections.abc import Sequence
from typing import Any

from jdml.models import TransformerConfig
from jdml.plan.chips.device_memory import get_memory_budget
from jdml.plan.search.memory import (
    ListedPolicies,
    MemorySearchOptions,
    PolicyEstimate,
    search_memory,
)
from jdml.recipes.data.documents import HOLDOUT, TokenizedDataset
from jdml.recipes.data.token_stream import Dataset
from jdml.recipes.job.options import JobOptions, OptionsT
from jdml.recipes.layout import DeviceLayout
from jdml.recipes.layout.automatic import NoMeshFitsError
from jdml.recipes.layout.layout import DecoderPolicy, choose_layout
from jdml.recipes.layout.sizes import batch_multiple
from jdml.recipes.methods.options import OUTER, usual_outer_step
from jdml.recipes.methods.table import METHODS
from jdml.recipes.parse import upgrade
from jdml.recipes.parse.unset import as_given, is_unset
from jdml.recipes.resolve.resolver import ConfigResolver
from jdml.recipes.resolve.run_metadata import RunMetadata
from jdml.text.packed import BINS

FAST_LINKS = "the network within a node or a slice is fast"

RATE = 1e-3
WIDTH = 576
"""The learning rate of adapters on SmolLM2-135M, and that model's width."""

REPEATING = 1.5
"""From so many passes on a run can overfit; before, a rising loss is noise."""
MEMORISING = 20
"""After so many passes a model has mostly learned its data by heart."""

FEWEST_TO_HOLD_OUT = 100
"""Below this number of documents, a holdout is too small to measure and too dear to spare."""
MOST_HELD_OUT = 500
"""The loss of this many documents is known to about a hundredth."""

_LONGEST_WARMUP = 2000
RAREST_SAVE = 500


def finetuning_rate(width: int, *, adapters: bool, private: bool = False) -> float:
    """The peak rate: lower for wider models, and for all weights a tenth of that for adapters.

    The factor and the exponent are close to Tinker's rule for Llama models (Schulman et al., "LoRA
    Without Regret", 2025). They give 2.3e-4 and 2.3e-5 for Llama 3 8B. A private run of all
    weights gets a third instead, because its steps are few and shortened by noise.
    """
    rate = RATE * (WIDTH / max(width, WIDTH)) ** 0.75
    return float(f"{rate if adapters else rate / (3 if private else 10):.2g}")


def round_up(number: float, multiple: int) -> int:
    """The smallest positive multiple that is not below ``number``."""
    return max(1, math.ceil(number / multiple)) * multiple


def resolver_for(given: OptionsT, begun: RunMetadata | None) -> ConfigResolver[OptionsT]:
    """A resolver that has filled in the values of a run that has begun."""
    if begun is None:
        return ConfigResolver(given)
    resolver = ConfigResolver(upgrade.options_of_run(given, begun.options, begun.max_length))
    # None stands for the fixed outer step. It also replaces the values of another method, so that
    # the checkpoint's comparison can name the method as the difference.
    taken = METHODS[given.method].settings
    outer = {name: begun.options.get(name) if name in taken else None for name in OUTER}
    resolver.keep({**begun.options, **outer}, "as when the run began")
    return resolver


def choose_mesh(resolver: ConfigResolver[OptionsT], devices: Sequence[Any]) -> None:
    """No tensor parallelism on accelerators, where it only pays if nothing else fits."""
    if devices[0].platform != "cpu" and not resolver.options.mesh.auto:
        resolver.choose("mesh.model", 1, "no tensor parallelism" * (len(devices) > 1))


def needs_no_codec(options: JobOptions, devices: Sequence[Any]) -> bool:
    """Whether gradients only cross the links between the accelerators of one node or slice.

    A private step needs none anywhere, because it sums the gradients before it adds the noise.
    """
    groups = {getattr(device, "slice_index", device.process_index) for device in devices}
    is_fast = devices[0].platform != "cpu" and len(groups) == (options.mesh.slices or 1) == 1
    tunes_codec = options.block is not None or options.topology is not None
    return (is_fast or options.is_private) and options.method == "sync" and not tunes_codec


def choose_holdout(
    resolver: ConfigResolver[Any], text: TokenizedDataset, *, needs_one: bool, hides_data: bool
) -> None:
    """Holds out a random twentieth of the sources without a validation split, within limits."""
    num_documents = sum(len(text.trained[n]) for n in text.unsplit)
    if not num_documents:
        return
    resolver.choose("holdout_from", "random")
    if len(text.unsplit) < len(text.trained):
        return  # a given fraction would replace the validation splits of the other sources
    # If a private run's fraction followed the count, one document more would move others.
    if resolver.options.holdout_from == "end" or hides_data:
        resolver.choose("holdout", HOLDOUT)
    elif num_documents < FEWEST_TO_HOLD_OUT and not needs_one:
        resolver.choose("holdout", 0.0, f"{num_documents} documents are too few to hold any out")
    else:
        fraction = float(f"{min(HOLDOUT, MOST_HELD_OUT / num_documents):.2g}")
        resolver.choose("holdout", fraction, f"a twentieth, and at most about {MOST_HELD_OUT}")


def choose_batch(
    resolver: ConfigResolver[OptionsT],
    model_config: TransformerConfig,
    devices: Sequence[Any],
    rows: float,
    reason: str,
) -> None:
    """About so many rows, as a power of two times what the mesh needs, so that they divide."""
    multiple = batch_multiple(resolver.options, devices, shape=model_config)
    times = 2 ** max(0, round(math.log2(rows / multiple)))
    if rows < 0.75 * multiple:  # more than rounding has raised the batch
        reason = "the smallest batch that can be sharded over the mesh"
    resolver.choose("batch", times * multiple, reason)


def choose_usual_batch(
    resolver: ConfigResolver[OptionsT], model_config: TransformerConfig, devices: Sequence[Any]
) -> None:
    """The command's fixed batch, rounded up to what the mesh divides."""
    multiple = batch_multiple(resolver.options, devices, shape=model_config)
    resolver.choose("batch", round_up(resolver.options.usual_batch, multiple))


def choose_steps(
    resolver: ConfigResolver[OptionsT], one_pass: float, fewest: float, data: Dataset
) -> None:
    """Steps that read all the data, and at least ``fewest``, in whole rounds."""
    options = resolver.options
    all_read = one_pass
    if isinstance(data, TokenizedDataset):
        assert options.batch is not None
        rows = 1.02 * one_pass * options.batch  # those of a pass are estimated to a hundredth
        # Packing fills a group of rows and shuffles it, so only a whole group ends the pass. A
        # tight group ends with the pass, and another seed may need a row more.
        rows = rows + 1 if data.is_tight else round_up(rows, max(options.batch, BINS))
        all_read = rows / options.batch
    reason = "one pass over the data" if one_pass >= fewest else "one pass would be too few steps"
    if fewest > MEMORISING * one_pass:
        reason += "; so many passes memorize the data, so give more data or fewer --steps"
    resolver.choose("steps", round_up(max(all_read, fewest), options.interval), reason)


def choose_memory_policy(
    resolver: ConfigResolver[OptionsT],
    model_config: TransformerConfig,
    devices: Sequence[Any],
    seq_len: int,
) -> DeviceLayout:
    """The layout with the fastest memory policy that fits by the formulas, or else the smallest.

    Micro-batches add no operations, so they come before the recomputation of whole layers.
    """
    options, batch = resolver.options, resolver.options.batch
    assert batch is not None
    counts = [options.accumulate]
    remats = [model_config.remat]
    if resolver.is_unset("accumulate"):
        rows = max(batch // batch_multiple(options, devices, shape=model_config), 1)
        counts = [n for n in range(1, rows + 1) if rows % n == 0]
    if resolver.is_unset(options.remat_option) and model_config.recomputes != "full":
        remats.append("full")
    policies = [DecoderPolicy(int(n), as_given(remat)) for remat in remats for n in counts]

    @functools.cache
    def layout_with(policy: DecoderPolicy) -> DeviceLayout:
        return choose_layout(
            dataclasses.replace(options, accumulate=policy.accumulate),
            dataclasses.replace(model_config, remat=policy.remat),
            batch,
            seq_len,
            adapters=options.adapter_rank,
            frozen_dtype=options.dtype_of_frozen,
            devices=devices,
        )

    @functools.cache
    def estimate(policy: DecoderPolicy) -> PolicyEstimate:
        try:
            return PolicyEstimate(layout_with(policy).needed)
        except NoMeshFitsError:
            if policy == policies[-1]:  # the search asks about it only if no other fits
                raise
            return PolicyEstimate(math.inf)

    budget = get_memory_budget(devices, options.mesh.memory)
    found = search_memory([ListedPolicies(policies, estimate)], budget, None, MemorySearchOptions())
    layout = layout_with(found.policy)
    reason = "to fit in a device's memory" if layout.fits else "to need the least memory"
    accumulate, remat = layout.memory_policy
    resolver.choose("accumulate", accumulate, reason * (accumulate > 1))
    resolver.choose(options.remat_option, remat, reason * (remat != model_config.remat))
    return dataclasses.replace(layout, memory_policies=policies)


def choose_selection(
    resolver: ConfigResolver[Any],
    given: Any,
    begun: RunMetadata | None,
    is_possible: bool,
    num_steps: int,
    one_pass: float,
) -> None:
    """Whether the run saves its best model, and whether it stops once its loss has risen."""
    is_possible &= given.eval_every != 0
    if is_possible and (given.early_stopping or (begun.best if begun else given.data)):
        resolver.choose("best", True, "the model with the lowest validation loss is saved")
    resolver.choose("best", False)
    patience = begun.early_stopping if begun else 0
    if resolver.options.best and num_steps > REPEATING * one_pass:
        # To see the loss turn: two evaluations in a pass, but from ten to twenty in the run.
        every = max(min(one_pass / 2, num_steps / 10), num_steps / 20)
        resolver.choose("eval_every", round_up(every, resolver.options.interval))
        if begun is None:
            # The loss of a few documents rises and falls by chance, so a rise must last a pass.
            patience = max(2, math.ceil(one_pass / resolver.options.eval_every))
    is_open = given.epochs is None and is_unset(given.steps)
    if patience and is_possible and resolver.options.best and is_open:
        resolver.choose("early_stopping", patience, "the run ends when that loss has risen")
    resolver.choose("early_stopping", 0)


def choose_schedule(
    resolver: ConfigResolver[OptionsT],
    num_steps: int,
    layout: DeviceLayout,
    *,
    eval_every: int,
    save_every: int,
) -> None:
    """The warm-up, and the intervals of evaluations and checkpoints, which are at least these."""
    options = resolver.options
    usual = options.schedule.warmup_steps
    warmup = min(max(usual, num_steps // 20), _LONGEST_WARMUP, num_steps // 2)
    resolver.choose(
        "schedule.warmup_steps", int(warmup), "a small fraction of the run" * (warmup != usual)
    )
    # Within a round, workers with local steps should not wait for each other.
    every = options.interval if layout.num_workers > 1 else 1
    resolver.choose("eval_every", round_up(max(eval_every, num_steps // 10), every))
    saves = min(max(save_every, num_steps // 20), RAREST_SAVE)
    resolver.choose("save_every", round_up(saves, every))


def choose_outer_step(resolver: ConfigResolver[OptionsT], num_workers: int) -> None:
    """The outer rate and momentum of a method with local steps."""
    workers = f"{num_workers} worker{'s' * (num_workers > 1)}"
    for name, value in usual_outer_step(resolver.options, num_workers).items():
        resolver.choose(
            name, value, f"for {workers} and rounds of {resolver.options.interval} steps"
        )
