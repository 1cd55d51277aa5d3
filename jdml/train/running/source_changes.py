"""Detects whether a loader's dataset or batch size has changed since its position was saved.

The checkpoint stores the loader's length and a fingerprint of the epoch's first batch. For a list,
it also stores a fingerprint of the last batch read. Different examples alone prove a new dataset
only for a list, because other loaders may shuffle or augment without a fixed seed.
"""

import sys
from collections.abc import Mapping
from typing import Any, NamedTuple

from jdml.runtime.wording import counted
from jdml.train.running.loaders import ResumableLoader
from jdml.train.running.sources import BatchFingerprint, is_list


class SourceChange(NamedTuple):
    """The differences between a data source and the one whose position was saved.

    Attributes:
      differences: A description for the user; empty if none was found.
      is_other_data: Whether it is a different dataset, in which the saved position is meaningless.
      is_rebatched: Whether the batch size has changed.
      is_known_data: Whether there is positive evidence that the examples are the same.
      first: The fingerprint of the first batch, if that could be read.
      has_other_first: Whether the epoch is known to start with another example than before.
    """

    differences: str = ""
    is_other_data: bool = False
    is_rebatched: bool = False
    is_known_data: bool = False
    first: BatchFingerprint | None = None
    has_other_first: bool = False


def find_source_change(loader: ResumableLoader, saved: Mapping[str, Any]) -> SourceChange:
    """Compares an unread loader with this process's entry in a saved position.

    As a side effect, the loader may be moved to the start of the saved epoch.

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
    if not _can_peek(loader, saved):
        return SourceChange("".join(differences))
    loader.start_epoch(saved["epoch"])
    if (batch := loader.peek()) is None:
        return SourceChange("".join(differences))
    current = loader.fingerprint(batch)
    if not saved["first"]:
        return SourceChange("".join(differences), first=current)
    previous = BatchFingerprint(*saved["first"])
    is_list_source = is_list(loader.source)

    same_examples = _has_same_example(previous, current)  # None if unknown
    # If batch sizes vary, a new shuffle alone changes the sizes and the number of batches.
    may_be_shuffled = bool(saved["size_varies"]) and not (is_list_source or same_examples)
    is_rebatched = current.batch_size != previous.batch_size and not may_be_shuffled
    is_past_end = not is_rebatched and saved["batches"] > (loader.length or sys.maxsize)
    if same_examples and is_list_source and "last" in saved and not (is_rebatched or is_past_end):
        last = loader.fingerprint(loader.source[saved["batches"] - 1])
        same_examples = last == BatchFingerprint(*saved["last"])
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
    return SourceChange(
        "; ".join(differences),
        is_other_data,
        is_rebatched,
        is_known_data,
        current,
        same_examples is False,
    )


def _can_peek(loader: ResumableLoader, saved: Mapping[str, Any]) -> bool:
    """Returns whether the next batch is the first of an epoch, and can be read safely."""
    # Another iter() may reshuffle a loader whose state is only an index.
    if loader.kind == "state_dict" and loader.length is not None:
        return loader.length != saved["length"]
    return loader.start == saved["start"]  # an earlier fit may have advanced this very object


def _has_same_example(before: BatchFingerprint, now: BatchFingerprint) -> bool | None:
    """Returns whether two batches start with the same example, or None if that is unknown.

    It is unknown, for example, if batches of different sizes are each padded to their longest
    sequence.
    """
    if before.shapes != now.shapes:
        return False if before.batch_size == now.batch_size else None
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
