"""Moves the data to the right position when a run starts or resumes.

Normally this restores the position in the checkpoint. It also handles a changed dataset or batch
size, applies ``restart_data`` and ``skip_batches`` only once, and keeps the epoch count correct if
the length of an epoch has changed.
"""

import sys
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from jdml.runtime.messages import all_gather, raising_in_all
from jdml.runtime.wording import counted
from jdml.train.monitor.progress import log_if_slow
from jdml.train.privacy.sampler import PoissonSampler
from jdml.train.running.live_state import LiveState
from jdml.train.running.loaders import FORMAT, ResumableLoader
from jdml.train.running.numbered_batches import NumberedBatches
from jdml.train.running.positions import DataProgress, restore_position, split_progress
from jdml.train.running.settings import SaveSettings
from jdml.train.running.source_changes import SourceChange, find_source_change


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
      data: An unread iterator from :func:`jdml.train.running.loaders.make_resumable`.
      live: The run's state.
      stored: The position in its checkpoint; None for a new run.
      num_steps: The run's length, if all its epochs had the current number of steps.
      saving: The user's options.
      log: Reports progress if seeking takes long.

    Returns:
      The ``DataProgress`` to store in later checkpoints, and messages for the user.

    Raises:
      ValueError: the position belongs to another kind of source, or to other shards; or
        ``skip_batches`` leaves nothing to train on.
    """
    position, saved_progress = split_progress(stored)
    epochs, messages = saving.epochs, list[str]()
    adapt_to_step(data, live)
    user_length = epochs.steps_per_epoch if epochs and epochs.is_given else None
    lengths = _epoch_lengths(data, position, saved_progress.steps_per_epoch, user_length)
    # The steps completed so far, rescaled to the current epoch length.
    steps_done = float(live.number)
    if lengths is not None:
        steps_done = (live.number + saved_progress.epoch_offset) * lengths.now / lengths.before
    counts_epochs = epochs is not None and epochs.ends_run
    if counts_epochs and lengths is not None and lengths.before != lengths.now:
        messages.append(
            f"an epoch now has {counted(lengths.now, 'step')}, not {lengths.before}; "
            f"{steps_done / lengths.now:.4g} epochs are done"
        )
    # A restart is identified by the run's length, so that rerunning the same script does not
    # restart the data again.
    restarted_for = num_steps if saving.restart_data else None
    has_steps = (steps_done if counts_epochs else live.number) < num_steps

    # In order of precedence: a new run and a new restart_data request start at the first batch; a
    # loader that can be compared with the saved one is checked for changes; any other source just
    # restores its position. A new skip_batches request applies after that.
    with log_if_slow(log, "looking for the position in the data"):
        if position is None:
            pass  # a new run starts at the first batch
        elif restarted_for not in (None, saved_progress.restarted_for):
            if has_steps:
                messages.append("restart_data=True: the data starts at its first batch")
        elif isinstance(data, PoissonSampler) and _is_after_private_steps(position, live):
            data.step = position["step"]
        elif not isinstance(data, ResumableLoader | NumberedBatches):
            restore_position(data, position, saving.if_resharded)  # the iterator validates it
        elif (
            has_steps
            and isinstance(data, ResumableLoader)
            and (saved := data.find_saved_entry(position))
        ):
            may_shorten = live.step.steps_per_call == 1
            epoch_shift = _resume_loader(data, position, saved, saving, may_shorten, messages)
            steps_done += (
                epoch_shift * lengths.now if lengths is not None and user_length is None else 0
            )
        elif has_steps:
            restore_position(data, position, saving.if_resharded)
        if has_steps and saving.skip_batches not in (0, saved_progress.skipped):
            steps_left = num_steps - round(steps_done) if counts_epochs else sys.maxsize
            raising_in_all(
                lambda: _skip_batches(data, saving.skip_batches, steps_left), "skipping batches"
            )
            steps_done += saving.skip_batches
            messages.append(f"skipped {counted(saving.skip_batches, 'batch', 'batches')}")

    progress = DataProgress(
        user_length,
        round(steps_done) - live.number,
        saving.skip_batches,
        restarted_for,
        saved_progress.origin,
    )
    if progress.skipped and progress.skipped == saved_progress.skipped:
        messages.append(
            f"this run has applied skip_batches={saved_progress.skipped} before, and skips no more"
        )
    if restarted_for and restarted_for == saved_progress.restarted_for:
        messages.append("this run has applied restart_data=True before, so known data continues")
    return progress, messages


def adapt_to_step(data: Any, live: LiveState) -> None:
    """Tells a loader what it needs to know of the step before it compares batches."""
    if isinstance(data, ResumableLoader):
        data.is_private, data.sample_dims = live.step.privacy is not None, live.step.sample_dims


def _has_source_info(position: Any) -> bool:
    return isinstance(position, dict) and position.get("format") == FORMAT


def _is_after_private_steps(position: Any, live: LiveState) -> bool:
    """Checks for a position of ``Trainer.step``, which knows no sampler, in a run with a budget."""
    budget = live.step.privacy and live.step.privacy.budget
    return bool(budget and budget.spent) and set(position) == {"step"}


def _epoch_lengths(
    data: Any, position: Any, given_before: int | None, given_now: int | None
) -> _EpochLengths | None:
    """Returns the saved and the current epoch length, or None if they are not comparable.

    They are comparable if both are the user's ``steps_per_epoch``, or both are source lengths.
    """
    if given_before or given_now:
        return _EpochLengths(given_before, given_now) if given_before and given_now else None
    if not (isinstance(data, ResumableLoader) and _has_source_info(position)):
        return None
    before = [x["length"] for x in position["processes"]]
    now = all_gather(data.length, "the length of its data")
    are_finite = all(length and length != sys.maxsize for length in before + now)
    return _EpochLengths(max(before), max(now)) if are_finite else None


def _resume_loader(
    loader: Any,
    position: Mapping[str, Any],
    saved: Mapping[str, Any],
    saving: SaveSettings,
    may_shorten: bool,
    messages: list[str],
) -> float:
    """Resumes or restarts a loader, and appends a message unless it is known to be unchanged.

    If any process has a different dataset, or has lost the epoch's order, the saved epoch restarts.
    Otherwise, if all have a new batch size, the loader skips the examples that were already used;
    ``may_shorten`` lets it end within a batch. In all other cases, and with ``restart_data=False``,
    it restores ``position``, of which ``saved`` is this process's entry.

    Returns:
      The new fractional epoch count minus the saved one. They differ if, for example, the dataset
      has grown, or the saved position now falls inside a batch.
    """
    local_change = raising_in_all(
        lambda: find_source_change(loader, saved), "reading the first batch"
    )
    changes = [SourceChange(*x) for x in all_gather(local_change, "the changes of its data")]
    worst = max(changes, key=_get_severity)
    name = f"the {loader.name}" + (
        f" of process {changes.index(worst)}" if len(changes) > 1 else ""
    )
    finding = f"{name} has changed ({worst.differences})"
    may_restart = saving.restart_data is not False
    if worst.is_order_lost and may_restart:
        return _repeat_epoch(loader, saved, name, messages)
    if worst.is_other_data and may_restart:
        loader.start_epoch(saved["epoch"])
        messages.append(
            f"{finding}, so the data starts at its first batch; restart_data=False keeps the saved "
            "position instead"
        )
        # Data of the same length may only have a new shuffle, whose examples must all be seen.
        is_same_length = all(all_gather(loader.length == saved["length"], "the length of its data"))
        return _measure_epoch_shift(loader, saved) if is_same_length else 0

    where = f"after {counted(saved['examples'], 'example')}"
    # The first pass over a source that repeats its dataset may span several epochs.
    if saved["epoch"] or not loader.sizes.may_repeat:
        where += f" of epoch {saved['epoch'] + 1}"
    if all(x.is_rebatched for x in changes) and may_restart:
        repeated = raising_in_all(
            lambda: loader.skip_examples(saved, may_shorten), "skipping examples"
        )
        where += f", and repeats {repeated} of them to fill a batch" if repeated else ""
    else:
        restore_position(loader, position, saving.if_resharded)
        checks_last = may_restart and any(x.expected_last for x in changes)
        if checks_last and not _skip_in_saved_order(loader, local_change):
            if not any(all_gather(loader.use is not None, "the kind of its data")):
                return _repeat_epoch(loader, saved, name, messages)
            messages.append(
                f"{name} has skipped other batches than the saved run trained on, and cannot go "
                "back; seed it, unless its batches are independent"
            )
        if local_change.is_rebatched:
            where = f"after {counted(saved['batches'], 'batch', 'batches')}"
            loader.sizes.reset(0)
        # Another size of the next batch, which may be the epoch's last, is then not reported.
        if saved["size_varies"] or not worst.differences:
            loader.saved_batch_sizes = set()
    if local_change.first is not None:
        loader.first = local_change.first
    is_known = all(x.is_known_data for x in changes)
    advice = "" if is_known else ". If it is a new dataset, pass restart_data=True"
    if worst.differences:
        messages.append(f"{finding}, and continues {where}{advice}")
    elif not is_known:
        messages.append(f"the {loader.name} resumes from the state that it had {where}{advice}")

    return _measure_epoch_shift(loader, saved)


def _skip_in_saved_order(loader: ResumableLoader, change: SourceChange) -> bool:
    """Skips the consumed batches, and returns whether they end as in the saved run everywhere."""
    skipped = raising_in_all(loader.skip_to_position, "skipping batches")
    is_same = True
    if skipped is not None and change.first and change.expected_last:
        # One array suffices, because augmentation may share its random numbers with other code.
        is_same = loader.fingerprint(skipped).shares_array_with(change.expected_last, change.first)
    return all(all_gather(is_same, "the order of its data"))


def _repeat_epoch(
    loader: ResumableLoader, saved: Mapping[str, Any], name: str, messages: list[str]
) -> float:
    """Begins an epoch again whose remaining examples are unknown; returns the epochs' shift."""
    loader.start_epoch(saved["epoch"])
    loader.notes.clear()
    messages.append(
        f"{name} does not repeat the saved run's batches, so it begins its epoch again rather than "
        "skip examples; seed it to resume exactly, or pass restart_data=False if only its "
        "augmentation is random"
    )
    return _measure_epoch_shift(loader, saved)


def _measure_epoch_shift(loader: ResumableLoader, saved: Mapping[str, Any]) -> float:
    """Returns the loader's fractional epoch count minus the saved one."""
    epoch_shift = 0.0
    if loader.epochs_read is not None and saved["length"]:
        epoch_shift = loader.epochs_read - (saved["epoch"] + saved["batches"] / saved["length"])
    # The process with the most batches defines an epoch.
    return max(all_gather([loader.length or 0, epoch_shift], "the position of its data"))[1]


def _get_severity(change: SourceChange) -> tuple[bool, ...]:
    return change.is_other_data, change.is_order_lost, change.is_rebatched, bool(change.differences)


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
