"""Finds out whether a resumed loader has the dataset and the batch size of its saved position.

The evidence is the source's length, and the first batch of the saved epoch; of a list also the last
batch that was read. Other examples alone show a new dataset only in a list, because a loader may
shuffle or augment without a seed.
"""

import sys
from collections.abc import Mapping
from typing import Any, NamedTuple

from jdml.runtime.wording import counted
from jdml.train.running.loaders import ResumableLoader
from jdml.train.running.sources import BatchFingerprint, is_list


class SourceChange(NamedTuple):
    """How a source differs from the one whose position was saved.

    Attributes:
      differences: In words; empty if none was found.
      is_other_data: Whether the saved position means nothing in it.
      is_rebatched: Whether it has another batch size.
      is_known_data: Whether it is seen to have the same examples.
      first: Its first batch, if that could be looked at.
    """

    differences: str = ""
    is_other_data: bool = False
    is_rebatched: bool = False
    is_known_data: bool = False
    first: BatchFingerprint | None = None


def find_source_change(loader: ResumableLoader, saved: Mapping[str, Any]) -> SourceChange:
    """Compares an unused loader with its part of a saved position; it goes to the saved epoch."""
    has_other_length = loader.length != saved["length"]
    found = [
        f"{_format_length(loader.length)}, not {_format_length(saved['length'])}"
    ] * has_other_length
    if not _can_peek(loader, saved):
        return SourceChange("".join(found))
    loader.start_epoch(saved["epoch"])
    if (batch := loader.peek()) is None:
        return SourceChange("".join(found))
    now = loader.fingerprint(batch)
    if not saved["first"]:
        return SourceChange("".join(found), first=now)
    before, is_listed = BatchFingerprint(*saved["first"]), is_list(loader.source)

    is_same = _has_same_example(before, now)
    # Shuffling changes the sizes and the number of batches whose size varies.
    may_be_shuffled = bool(saved["size_varies"]) and not (is_listed or is_same)
    is_rebatched = now.batch_size != before.batch_size and not may_be_shuffled
    is_past_end = not is_rebatched and saved["batches"] > (loader.length or sys.maxsize)
    if is_same and is_listed and "last" in saved and not (is_rebatched or is_past_end):
        last = loader.fingerprint(loader.source[saved["batches"] - 1])
        is_same = last == BatchFingerprint(*saved["last"])
    has_other_size = has_other_length and not may_be_shuffled
    if is_rebatched:
        found = [f"batches of {now.batch_size} rows, not {before.batch_size}"]
        has_other_size = not saved["size_varies"] and _dataset_sizes_differ(
            (saved["length"], before.batch_size), (loader.length, now.batch_size)
        )
        found += ["another number of examples"] * has_other_size
    if is_same is False:
        found.append("other examples, or a new shuffle")
    is_other_data = (
        is_past_end or (has_other_size and not is_same) or (is_listed and is_same is False)
    )
    is_known_data = bool(is_same) and not has_other_size
    return SourceChange("; ".join(found), is_other_data, is_rebatched, is_known_data, now)


def _can_peek(loader: ResumableLoader, saved: Mapping[str, Any]) -> bool:
    """Whether the source's next batch is the first of an epoch, and reading it does no harm."""
    # Another iter() may reshuffle a loader whose state is only an index.
    if loader.kind == "state_dict" and loader.length is not None:
        return loader.length != saved["length"]
    return loader.start == saved["start"]  # an earlier fit may have advanced this very object


def _has_same_example(before: BatchFingerprint, now: BatchFingerprint) -> bool | None:
    """None if the batches cannot tell, as when each is padded to its longest row."""
    if before.shapes != now.shapes:
        return False if before.batch_size == now.batch_size else None
    return before.digest == now.digest if before.digest and now.digest else None


def _dataset_sizes_differ(*sources: tuple[int | None, int]) -> bool:
    """Whether no dataset gives both these numbers of batches, at these batch sizes."""
    sized = [(count, rows) for count, rows in sources if count and count != sys.maxsize]
    if len(sized) < len(sources):
        return False
    # The last batch may be short, or the loader may have dropped a short one.
    least = max((count - 1) * rows + 1 for count, rows in sized)
    return any((count + 1) * rows <= least for count, rows in sized)


def _format_length(length: int | None) -> str:
    if length is None or length == sys.maxsize:
        return "an unknown length" if length is None else "endless batches"
    return counted(length, "batch", "batches")
