"""Decides where the data of a run continues, and keeps count of its epochs if the data changes."""

import sys
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import jax

from jdml.runtime.messages import all_gather, raising_in_all
from jdml.runtime.wording import counted
from jdml.sharding.divisibility import count_shards
from jdml.train.monitor.progress import log_if_slow
from jdml.train.running.live_state import LiveState
from jdml.train.running.loaders import FORMAT, ResumableLoader
from jdml.train.running.numbered_batches import NumberedBatches
from jdml.train.running.positions import DataProgress, restore_position, split_progress
from jdml.train.running.settings import SaveSettings
from jdml.train.running.source_changes import SourceChange, find_source_change
from jdml.train.step.compiled import TrainStep


class _EpochLengths(NamedTuple):
    """The steps per epoch at the checkpoint, and from now on."""

    before: int
    now: int


def resume_data(
    data: Any,
    live: LiveState,
    stored: Any,
    num_steps: int,
    saving: SaveSettings,
    log: Callable[[str], None],
) -> tuple[DataProgress, list[str]]:
    """Moves the data to the batch of the run's next step; every process must call it.

    Args:
      data: An unused result of :func:`jdml.train.running.loaders.make_resumable`.
      live: The run's state.
      stored: The position in its checkpoint; None for a new run.
      num_steps: The run's length, if all its epochs had the present number of steps.
      saving: The user's options.
      say: Shows the progress of a long search in the data.

    Returns:
      What the next checkpoints store with the position, and lines for the user.

    Raises:
      ValueError: the position is that of another kind of source, or of other shards; or
        ``skip_batches`` leaves nothing to train on.
    """
    position, before = split_progress(stored)
    epochs, lines = saving.epochs, list[str]()
    if isinstance(data, ResumableLoader):
        _configure_loader(data, live.step, position)
    given = epochs.steps_per_epoch if epochs and epochs.is_given else None
    lengths = _epoch_lengths(data, position, before.steps_per_epoch, given)
    # The run's age, counted in the steps of its present epochs.
    age = float(live.number)
    if lengths is not None:
        age = (live.number + before.epoch_offset) * lengths.now / lengths.before
    counts_epochs = epochs is not None and epochs.ends_run
    if counts_epochs and lengths is not None and lengths.before != lengths.now:
        lines.append(
            f"an epoch now has {counted(lengths.now, 'step')}, not {lengths.before}; "
            f"{age / lengths.now:.4g} epochs are done"
        )
    restarted_for = num_steps if saving.restart_data else None
    has_steps = (age if counts_epochs else live.number) < num_steps

    with log_if_slow(log, "looking for the position in the data"):
        if position is None:
            pass  # a new run starts at the first batch
        elif restarted_for not in (None, before.restarted_for):
            if has_steps:
                lines.append("restart_data=True: the data starts at its first batch")
        elif not isinstance(data, ResumableLoader | NumberedBatches):
            restore_position(data, position, saving.if_resharded)  # it checks its own state
        elif has_steps and (saved := _get_comparable_position(data, position)) is not None:
            moved = _resume_loader(data, position, saved, saving, lines)
            age += moved * lengths.now if lengths is not None and given is None else 0
        elif has_steps:
            restore_position(data, position, saving.if_resharded)
        if has_steps and saving.skip_batches not in (0, before.skipped):
            left = num_steps - round(age) if counts_epochs else sys.maxsize
            raising_in_all(
                lambda: _skip_batches(data, saving.skip_batches, left), "skipping batches"
            )
            age += saving.skip_batches
            lines.append(f"skipped {counted(saving.skip_batches, 'batch', 'batches')}")

    progress = DataProgress(
        given, round(age) - live.number, saving.skip_batches, restarted_for, before.origin
    )
    if progress.skipped and progress.skipped == before.skipped:
        lines.append(
            f"this run has applied skip_batches={before.skipped} before, and skips no more"
        )
    if restarted_for and restarted_for == before.restarted_for:
        lines.append("this run has applied restart_data=True before, so its data continues")
    return progress, lines


def _configure_loader(loader: ResumableLoader, step: TrainStep, position: Any) -> None:
    """Tells a loader what it must know of the step before it reads a batch."""
    placer, sizes = step.placer, loader.short_batches
    loader.is_private, sizes.sample_dims = step.privacy is not None, step.sample_dims
    # Only the first batch shows whether the processes pass their own rows.
    was_same = isinstance(position, dict) and position.get("same_batches", False)
    is_local = placer.is_active and placer.host_batch != "global" and not was_same
    sizes.shard_over(count_shards(placer.axes, placer.mesh), is_local)


def _has_source_info(position: Any) -> bool:
    return isinstance(position, dict) and position.get("format") == FORMAT


def _epoch_lengths(
    data: Any, position: Any, given_before: int | None, given_now: int | None
) -> _EpochLengths | None:
    """None unless both lengths are the user's ``steps_per_epoch``, or both those of the source."""
    if given_before or given_now:
        return _EpochLengths(given_before, given_now) if given_before and given_now else None
    if not (isinstance(data, ResumableLoader) and _has_source_info(position)):
        return None
    before = [x["length"] for x in position["processes"]]
    now = all_gather(data.length, "the length of its data")
    are_finite = all(length and length != sys.maxsize for length in before + now)
    return _EpochLengths(max(before), max(now)) if are_finite else None


def _get_comparable_position(data: Any, position: Any) -> Mapping[str, Any] | None:
    """This process's part of a position, if it should describe this very source."""
    if not (isinstance(data, ResumableLoader) and _has_source_info(position)):
        return None
    saved = position["processes"]
    if position["kind"] != data.kind or not data.has_position:
        return None
    if len(saved) == jax.process_count():
        return saved[jax.process_index()]
    return saved[0] if position.get("same_batches") and data.is_same_in_all_processes() else None


def _resume_loader(
    loader: Any,
    position: Mapping[str, Any],
    saved: Mapping[str, Any],
    saving: SaveSettings,
    messages: list[str],
) -> float:
    """Continues or restarts a loader, and adds a line unless it is seen to be unchanged.

    Returns:
      The epochs by which the same place lies further on in the present source, as when the source
      has grown, or the place is now inside a batch.
    """
    own = raising_in_all(lambda: find_source_change(loader, saved), "reading the first batch")
    changes = [SourceChange(*x) for x in all_gather(own, "the changes of its data")]
    worst = max(changes, key=lambda x: (x.is_other_data, x.is_rebatched, bool(x.differences)))
    name = f"the {loader.name}" + f" of process {changes.index(worst)}" * (len(changes) > 1)
    finding = f"{name} has changed ({worst.differences})"
    if worst.is_other_data and saving.restart_data is not False:
        loader.start_epoch(saved["epoch"])
        messages.append(
            f"{finding}, so the data starts at its first batch; restart_data=False keeps the saved "
            "position instead"
        )
        return 0

    place = f"after {counted(saved['examples'], 'example')} of epoch {saved['epoch'] + 1}"
    if all(x.is_rebatched for x in changes) and saving.restart_data is not False:
        repeated = raising_in_all(lambda: loader.skip_examples(saved), "skipping examples")
        place += f", and repeats {repeated} of them to fill a batch" * bool(repeated)
    else:
        restore_position(loader, position, saving.if_resharded)
        if own.is_rebatched:
            place = f"after {counted(saved['batches'], 'batch', 'batches')}"
            loader.short_batches.forget()
        if saved["size_varies"]:  # a new size is no news
            loader.saved_batch_sizes = set()
    if own.first is not None:
        loader.first, loader.short_batches.may_be_resized = own.first, False
    is_known = all(x.is_known_data for x in changes)
    advice = "" if is_known else ". If it is a new dataset, pass restart_data=True"
    if worst.differences:
        messages.append(f"{finding}, and continues {place}{advice}")
    elif not is_known:
        messages.append(f"the {loader.name} resumes from the state that it had {place}{advice}")

    moved = 0.0
    if loader.epochs_read is not None and saved["length"]:
        moved = loader.epochs_read - (saved["epoch"] + saved["batches"] / saved["length"])
    # The process with the most batches defines an epoch.
    return max(all_gather([loader.length or 0, moved], "the position of its data"))[1]


def _skip_batches(data: Any, count: int, num_left: int) -> None:
    if count >= num_left:
        raise ValueError(
            f"fit: skip_batches is {count}, but the run's epochs end after "
            f"{counted(num_left, 'more batch', 'more batches')}; skip fewer, or raise epochs=."
        )
    if isinstance(data, NumberedBatches):
        data.skip(count)
        return
    for number in range(count):
        if next(data, None) is None:
            raise ValueError(f"fit: skip_batches is {count}, but the batches end after {number}.")
