"""Detects whether a loader's dataset or batch size has changed since its position was saved.

The checkpoint stores the loader's length and a fingerprint of the epoch's first batch. For a list,
it also stores a fingerprint of the last batch read. Different examples alone prove a new dataset
only for a list, because other loaders may shuffle or augment without a fixed seed. Reading the
batch again shows which of its arrays are random.
"""

import sys
from collections.abc import Mapping
from typing import Any, NamedTuple

from jdml.runtime.wording import counted
from jdml.sharding.batches.samples import resolve_sample_dims
from jdml.train.running import random_states, torch_order
from jdml.train.running.loaders import ResumableLoader
from jdml.train.running.sources import BatchFingerprint, fingerprint_batch, is_list, split_checksum


class SourceChange(NamedTuple):
    """The differences between a data source and the one whose position was saved.

    Attributes:
      differences: A description for the user; empty if none was found.
      is_other_data: Whether it is a different dataset, in which the saved position is meaningless.
      is_rebatched: Whether the batch size has changed.
      is_known_data: Whether there is positive evidence that the examples are the same.
      first: The fingerprint of the first batch, if that could be read.
      is_order_lost: Whether the examples that are left of the saved epoch cannot be found.
      is_proven: Whether the differences are more than another draw of the same random source.
      expected_last: The last batch that a resume skips, if only that can prove the order.
    """

    differences: str = ""
    is_other_data: bool = False
    is_rebatched: bool = False
    is_known_data: bool = False
    first: BatchFingerprint | None = None
    is_order_lost: bool = False
    is_proven: bool = True
    expected_last: BatchFingerprint | None = None


def find_source_change(
    loader: ResumableLoader, saved: Mapping[str, Any], is_finished: bool = False
) -> SourceChange:
    """Compares an unread loader with this process's entry in a saved position.

    As a side effect, the loader may be moved to the start of the saved epoch. If the run
    ``is_finished``, the comparison is thorough even where a resume would not need the order.

    The data counts as a different dataset in any of these cases:

    - The batch size is unchanged, but the saved position is past the end.
    - The dataset size has changed, and the examples are not known to be the same.
    - The source is a list, and its examples are known to differ.

    If the first batches cannot be compared, only a change of length is described, and no flag is
    set.
    """
    has_other_length = loader.length != saved["length"]
    differences = (
        [f"{_format_length(loader.length)}, not {_format_length(saved['length'])}"]
        if has_other_length
        else []
    )
    if loader.continue_iterator(saved):
        return SourceChange(is_known_data=True)
    if not _can_peek(loader, saved):
        return SourceChange("".join(differences))
    loader.start_epoch(saved["epoch"], saved.get(torch_order.ENTRY_KEY))
    states = saved.get(random_states.ENTRY_KEY, {})
    if is_finished and loader.use is not None:  # An iterator gives each batch once.
        loader.random_states.to_repeat = states
    if (batch := loader.peek()) is None:
        return SourceChange("".join(differences))
    if not saved["first"]:
        return SourceChange("".join(differences), first=loader.fingerprint(batch))
    previous = BatchFingerprint(*saved["first"])
    is_list_source = is_list(loader.source)
    current = _fingerprint_like(previous, loader, batch)
    same_examples = _has_same_examples(previous, current)  # None if unknown
    if same_examples is None and saved["size_varies"] and previous.shapes != current.shapes:
        same_examples = None if is_list_source else False
    # A state of its own may bring back the order, and a list is compared as a whole.
    is_reread = loader.kind == "plain" or (loader.has_fixed_order and not is_list_source)
    needs_order = is_reread and 0 < saved["batches"] != saved["length"]
    is_compared = needs_order or (is_reread and is_finished)
    if is_compared and not same_examples and previous.checksum + previous.digest:
        # A random source that may be endless is better begun again than read up to its position.
        may_be_endless = not saved["epoch"] and loader.epochs_read is None
        repeated = {} if may_be_endless and not is_finished else states
        same_examples = _compare_again(loader, saved, same_examples, repeated)
        batch = loader.peek()
        current = _fingerprint_like(previous, loader, batch)
    # If batch sizes vary, a new shuffle alone changes the sizes and the number of batches.
    may_be_shuffled = bool(saved["size_varies"]) and not (is_list_source or same_examples)
    is_rebatched = current.batch_size != previous.batch_size and not may_be_shuffled
    is_past_end = not is_rebatched and saved["batches"] > (loader.length or sys.maxsize)
    if same_examples and is_list_source and "last" in saved and not (is_rebatched or is_past_end):
        last = BatchFingerprint(*saved["last"])
        now = _fingerprint_like(last, loader, loader.source[saved["batches"] - 1])
        same_examples = now.batch_size == last.batch_size and _has_same_examples(last, now)
    dataset_size_changed = has_other_length and not may_be_shuffled
    if is_rebatched:
        differences = [f"batches of {current.batch_size} examples, not {previous.batch_size}"]
        dataset_size_changed = not saved["size_varies"] and _dataset_sizes_differ(
            (saved["length"], previous.batch_size), (loader.length, current.batch_size)
        )
        differences += ["another number of examples"] if dataset_size_changed else []
    if same_examples is False:
        differences.append("other examples, or a new shuffle")
    is_other_data = (
        is_past_end
        or (dataset_size_changed and not same_examples)
        or (is_list_source and same_examples is False)
    )
    is_known_data = bool(same_examples) and not dataset_size_changed
    # The first batch of a later epoch may depend on the earlier epochs of a source with a state.
    is_repeatable = random_states.can_repeat(states) and (is_compared or not saved["epoch"])
    if loader.use is not None and loader.use.first is not None:
        is_repeatable = False  # Another run has had this iterator, and may have skipped less of it.
    elif loader.use is not None and is_finished and same_examples:
        loader.use.first = current
    # Equal first batches do not prove an order that the source makes up as it goes.
    checks_last = needs_order and is_known_data and not (loader.has_fixed_order or is_rebatched)
    return SourceChange(
        "; ".join(differences),
        is_other_data,
        is_rebatched,
        is_known_data,
        loader.fingerprint(batch),
        is_order_lost=needs_order and same_examples is False and not is_other_data,
        is_proven=is_other_data or is_rebatched or is_repeatable,
        expected_last=BatchFingerprint(*saved["last"]) if checks_last and "last" in saved else None,
    )


def _fingerprint_like(
    saved: BatchFingerprint, loader: ResumableLoader, batch: Any
) -> BatchFingerprint:
    """Returns a batch's fingerprint, with the arrays that all examples share if ``saved`` has."""
    own = loader.fingerprint(batch)
    if own.shapes == saved.shapes:
        return own
    batch = loader.read(batch)
    with_shared = fingerprint_batch(batch, resolve_sample_dims("step", batch))
    return with_shared if with_shared.shapes == saved.shapes else own


def _compare_again(
    loader: ResumableLoader,
    saved: Mapping[str, Any],
    same_examples: bool | None,
    states: dict[str, Any],
) -> bool | None:
    """Reads an epoch's first batch again from these random states; returns the new verdict."""
    if loader.use is not None:  # An iterator gives each batch once.
        return same_examples
    previous = BatchFingerprint(*saved["first"])

    def read_again() -> BatchFingerprint:
        loader.reopen_epoch()
        return _fingerprint_like(previous, loader, loader.peek())

    current = _fingerprint_like(previous, loader, loader.peek())
    if loader.has_fixed_order:
        if same_examples is None:
            return None
        matches = _compare_repeatable_arrays(previous, current, read_again())
        return all(matches) and (bool(matches) or loader.has_saved_order)
    loader.random_states.to_repeat = states
    # A loader that counts its calls of iter(), or hides its generator, reaches each order in turn.
    for _ in range(saved["epoch"] + 1):
        before, current = current, read_again()
        if current == before:
            return same_examples
        if _has_same_examples(previous, current):
            return True
    return False


def _compare_repeatable_arrays(
    saved: BatchFingerprint, current: BatchFingerprint, again: BatchFingerprint
) -> list[bool]:
    """Compares those arrays with the saved batch's that random augmentation leaves unchanged."""
    is_whole = bool(saved.checksum) and saved.batch_size == current.batch_size
    before, now = (saved.checksum, current.checksum) if is_whole else (saved.digest, current.digest)
    arrays = zip(
        *map(split_checksum, (before, now, current.checksum, again.checksum)), strict=False
    )
    return [old == new for old, new, read_once, read_twice in arrays if read_once == read_twice]


def _can_peek(loader: ResumableLoader, saved: Mapping[str, Any]) -> bool:
    """Returns whether the next batch is the first of an epoch, and can be read safely."""
    if loader.kind == "plain":
        return True
    # Another iter() may reshuffle a loader whose state is only an index.
    if loader.kind == "state_dict" and loader.length is not None:
        return loader.length != saved["length"]
    return loader.start == saved["start"]  # an earlier fit may have advanced this very object


def _has_same_examples(before: BatchFingerprint, now: BatchFingerprint) -> bool | None:
    """Returns whether two batches start with the same examples, or None if that is unknown.

    It is unknown, for example, if batches of different sizes are each padded to their longest
    sequence.
    """
    if before.shapes != now.shapes:
        return False if before.batch_size == now.batch_size else None
    if before.batch_size == now.batch_size and before.checksum and now.checksum:
        return before.checksum == now.checksum
    return before.digest == now.digest if before.digest and now.digest else None


def _dataset_sizes_differ(*sources: tuple[int | None, int]) -> bool:
    """Returns whether no single dataset size explains all ``(num_batches, batch_size)`` pairs."""
    sized = [(count, size) for count, size in sources if count and count != sys.maxsize]
    if len(sized) < len(sources):
        return False
    # The last batch may be short, or the loader may have dropped a short one.
    min_examples = max((count - 1) * size + 1 for count, size in sized)
    return any((count + 1) * size <= min_examples for count, size in sized)


def _format_length(length: int | None) -> str:
    if length is None or length == sys.maxsize:
        return "an unknown length" if length is None else "endless batches"
    return counted(length, "batch", "batches")
