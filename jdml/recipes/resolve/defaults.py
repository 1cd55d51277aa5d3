"""Rules that choose values for unset options, shared by ``jdml train`` and ``jdml finetune``.

``jobs.py`` calls the rules in order. ``resolver.choose`` sets an option only if it is still unset,
so the first choice wins. ``begun`` is the metadata of a run that is being resumed, ``one_pass`` the
number of steps per epoch, and ``rows`` a number of packed sequences.

``given`` holds the options before any rule has run. The third argument of ``choose`` is the reason
that the user sees; a choice with an empty reason is not shown.
"""

import math
from collections.abc import Sequence
from typing import Any

from jdml.migrations.run_options import migrate_options
from jdml.models import TransformerConfig
from jdml.recipes.data.documents import HOLDOUT, TokenizedDataset
from jdml.recipes.data.token_stream import Dataset
from jdml.recipes.job.options import JobOptions
from jdml.recipes.layout import DeviceLayout
from jdml.recipes.layout.sizes import batch_multiple
from jdml.recipes.methods.options import OUTER, usual_outer_step
from jdml.recipes.methods.table import METHODS
from jdml.recipes.parse.unset import is_unset
from jdml.recipes.resolve.resolver import ConfigResolver
from jdml.recipes.resolve.run_metadata import RunMetadata
from jdml.text.packed import BINS

RATE = 1e-3
WIDTH = 576
"""The learning rate of adapters on SmolLM2-135M, and that model's width."""

REPEATING = 1.5
"""Epochs after which a run can overfit. Before that, a rising loss is noise."""
MEMORISING = 20
"""Epochs after which a model has mostly memorized its data."""

FEWEST_TO_HOLD_OUT = 100
"""With fewer documents, a holdout would be too noisy and cost too much training data."""
MOST_HELD_OUT = 500
"""This many documents determine the validation loss to about a hundredth."""

_LONGEST_WARMUP = 2000
RAREST_SAVE = 500


def finetuning_rate(width: int, *, adapters: bool, private: bool = False) -> float:
    """Returns the peak learning rate: lower for wider models, and 10× lower without adapters.

    The factor and the exponent are close to Tinker's rule for Llama models (Schulman et al., "LoRA
    Without Regret", 2025). They give 2.3e-4 and 2.3e-5 for Llama 3 8B. A private run of all
    weights gets a third instead, because its steps are few and shortened by noise.
    """
    rate = RATE * (WIDTH / max(width, WIDTH)) ** 0.75
    return float(f"{rate if adapters else rate / (3 if private else 10):.2g}")


def round_up(number: float, multiple: int) -> int:
    """The smallest positive multiple that is not below ``number``."""
    return max(1, math.ceil(number / multiple)) * multiple


def resolver_for[OptionsT: JobOptions](
    given: OptionsT, begun: RunMetadata | None
) -> ConfigResolver[OptionsT]:
    """Returns a resolver, prefilled with the recorded options if the run is being resumed."""
    if begun is None:
        return ConfigResolver(given)
    resolver = ConfigResolver(migrate_options(given, begun.options, begun.max_length))
    # None selects the fixed outer optimizer defaults. It also replaces values recorded for another
    # method, so that the checkpoint check reports the method itself as the mismatch.
    taken = METHODS[given.method].settings
    outer = {name: begun.options.get(name) if name in taken else None for name in OUTER}
    resolver.keep({**begun.options, **outer}, "as when the run began")
    return resolver


def choose_mesh[OptionsT: JobOptions](
    resolver: ConfigResolver[OptionsT], devices: Sequence[Any]
) -> None:
    """Defaults to no tensor parallelism on accelerators, where it only helps if nothing fits."""
    if devices[0].platform != "cpu" and not resolver.options.mesh.auto:
        resolver.choose("mesh.model", 1, "no tensor parallelism" if len(devices) > 1 else "")


def choose_codec[OptionsT: JobOptions](resolver: ConfigResolver[OptionsT]) -> None:
    """Defaults to an exact exchange."""
    if not resolver.options.implies_codec:
        resolver.choose("codec", "none", "no compression")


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
    # A private run needs a fixed fraction, or adding a document would change the split of others.
    if resolver.options.holdout_from == "end" or hides_data:
        resolver.choose("holdout", HOLDOUT)
    elif num_documents < FEWEST_TO_HOLD_OUT and not needs_one:
        resolver.choose("holdout", 0.0, f"{num_documents} documents are too few to hold any out")
    else:
        fraction = float(f"{min(HOLDOUT, MOST_HELD_OUT / num_documents):.2g}")
        resolver.choose("holdout", fraction, f"a twentieth, and at most about {MOST_HELD_OUT}")


def choose_batch[OptionsT: JobOptions](
    resolver: ConfigResolver[OptionsT],
    model_config: TransformerConfig,
    devices: Sequence[Any],
    rows: float,
    reason: str,
) -> None:
    """Chooses a batch size near ``rows``: a power of two times the mesh's smallest batch."""
    multiple = batch_multiple(resolver.options, devices, shape=model_config)
    times = 2 ** max(0, round(math.log2(rows / multiple)))
    if rows < 0.75 * multiple:  # more than rounding has raised the batch
        reason = "the smallest batch that can be sharded over the mesh"
    resolver.choose("batch", times * multiple, reason)


def choose_usual_batch[OptionsT: JobOptions](
    resolver: ConfigResolver[OptionsT], model_config: TransformerConfig, devices: Sequence[Any]
) -> None:
    """Chooses the command's default batch size, rounded up so that the mesh can shard it."""
    multiple = batch_multiple(resolver.options, devices, shape=model_config)
    resolver.choose("batch", round_up(resolver.options.usual_batch, multiple))


def choose_steps[OptionsT: JobOptions](
    resolver: ConfigResolver[OptionsT], one_pass: float, fewest: float, data: Dataset
) -> None:
    """Chooses steps for one epoch, at least ``fewest``, rounded up to a multiple of ``--every``."""
    options = resolver.options
    steps_to_read_all = one_pass
    if isinstance(data, TokenizedDataset):
        assert options.batch is not None
        # Add a margin, because the sequences per epoch are only estimated to about 1%.
        rows = 1.02 * one_pass * options.batch
        # Packing fills a group of sequences and shuffles it, so an epoch is complete only after a
        # full group. With tight packing the group ends with the epoch, but another seed may need
        # one more sequence.
        rows = rows + 1 if data.is_tight else round_up(rows, max(options.batch, BINS))
        steps_to_read_all = rows / options.batch
    reason = "one pass over the data" if one_pass >= fewest else "one pass would be too few steps"
    if fewest > MEMORISING * one_pass:
        reason += "; so many passes memorize the data, so give more data or fewer --steps"
    resolver.choose("steps", round_up(max(steps_to_read_all, fewest), options.interval), reason)


def choose_selection(
    resolver: ConfigResolver[Any],
    given: Any,
    begun: RunMetadata | None,
    is_possible: bool,
    num_steps: int,
    one_pass: float,
) -> None:
    """Chooses ``--best`` and ``--early-stopping``, and an evaluation interval that suits them.

    ``is_possible`` says whether the run can select a model by its validation loss. Early stopping
    is turned on only if the user gave neither ``--steps`` nor ``--epochs``. A resumed run keeps its
    patience, and a new run gets one only if it is long enough to overfit.
    """
    is_possible &= given.eval_every != 0
    if is_possible and (given.early_stopping or (begun.best if begun else given.data)):
        resolver.choose("best", True, "the model with the lowest validation loss is saved")
    resolver.choose("best", False)
    patience = begun.early_stopping if begun else 0
    if resolver.options.best and num_steps > REPEATING * one_pass:
        # To detect overfitting, evaluate twice per epoch, but 10 to 20 times in total.
        every = max(min(one_pass / 2, num_steps / 10), num_steps / 20)
        resolver.choose("eval_every", round_up(every, resolver.options.interval))
        if begun is None:
            # The loss of a few documents rises and falls by chance, so a rise must last a pass.
            patience = max(2, math.ceil(one_pass / resolver.options.eval_every))
    is_length_unset = given.epochs is None and is_unset(given.steps)
    if patience and is_possible and resolver.options.best and is_length_unset:
        resolver.choose("early_stopping", patience, "the run ends when that loss has risen")
    resolver.choose("early_stopping", 0)


def choose_schedule[OptionsT: JobOptions](
    resolver: ConfigResolver[OptionsT],
    num_steps: int,
    layout: DeviceLayout,
    *,
    eval_every: int,
    save_every: int,
) -> None:
    """Chooses the warm-up and the evaluation and checkpoint intervals.

    ``eval_every`` and ``save_every`` are the minimum intervals.
    """
    options = resolver.options
    default_warmup = options.schedule.warmup_steps
    warmup = min(max(default_warmup, num_steps // 20), _LONGEST_WARMUP, num_steps // 2)
    resolver.choose(
        "schedule.warmup_steps",
        int(warmup),
        "a small fraction of the run" if warmup != default_warmup else "",
    )
    # Within a round, workers with local steps should not wait for each other.
    multiple = options.interval if layout.num_workers > 1 else 1
    resolver.choose("eval_every", round_up(max(eval_every, num_steps // 10), multiple))
    save_interval = min(max(save_every, num_steps // 20), RAREST_SAVE)
    resolver.choose("save_every", round_up(save_interval, multiple))


def choose_outer_step[OptionsT: JobOptions](
    resolver: ConfigResolver[OptionsT], num_workers: int
) -> None:
    """Chooses the outer learning rate and momentum of a method with local steps."""
    workers = f"{num_workers} worker{'s' * (num_workers > 1)}"
    for name, value in usual_outer_step(resolver.options, num_workers).items():
        resolver.choose(
            name, value, f"for {workers} and rounds of {resolver.options.interval} steps"
        )
