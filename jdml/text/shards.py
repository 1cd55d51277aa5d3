"""The files of prepared documents, in the format ``jdml.text.1``; all numbers are little-endian.

- ``00000.tokens``: uint32 for each token: its id, and in the highest bit whether it has a loss.
- ``00000.index``: three uint32 for each document: length, number of loss tokens, and CRC-32.
- ``00000.continued``, omitted if all zero: a bit for each document (most significant first), set
  if the document comes from the same dataset row or file as the one before it.
- ``00000.json``: the shard's sizes, and the state from which an interrupted preparation resumes.
- ``index.json``: the sizes of all shards, and the summary. It is written last.

Each file is written atomically, and the same input gives the same bytes. Several processes
can therefore prepare into one folder.
"""

import itertools
import json
import os
import zlib
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from jdml.runtime import bounded_json, storage
from jdml.runtime.storage import read_between
from jdml.text.encoded import Sample, num_counted
from jdml.text.tokenizing import COUNTS
from jdml.text.windows import Chunk

FORMAT = "jdml.text.1"
INDEX = "index.json"
LENGTH, COUNTED, CHECKSUM = range(3)  # the columns of a shard's index


def write_shard(folder: Path, number: int, chunks: list[Chunk], state: dict[str, Any]) -> Any:
    """Writes a shard, and returns the content of its ``.json`` file."""
    index = np.concatenate([_index(chunk) for chunk in chunks])
    if storage.scheme_of(folder) is None:
        folder.mkdir(parents=True, exist_ok=True)
    with storage.replacing(folder / f"{number:05}.tokens", "wb") as file:
        for chunk in chunks:
            file.write(chunk.tokens.astype("<u4", copy=False).data)
    with storage.replacing(folder / f"{number:05}.index", "wb") as file:
        file.write(index.data)
    sizes = {"documents": len(index), "checksum": zlib.crc32(index.data)}
    bits = np.packbits(np.concatenate([chunk.is_continued for chunk in chunks]))
    if bits.any():
        with storage.replacing(folder / f"{number:05}.continued", "wb") as file:
            file.write(bits.data)
        sizes["continued"] = zlib.crc32(bits.data)
    return write_record(folder, f"{number:05}.json", {"shard": sizes, "state": state})


def write_record(folder: Path, name: str, fields: dict[str, Any]) -> dict[str, Any]:
    """Writes a ``.json`` file, and returns its content."""
    record = {"format": FORMAT, **fields}
    storage.replace_text(folder / name, json.dumps(record, indent=1))
    return record


def read_record(folder: Path, name: str) -> dict[str, Any] | None:
    """The content of a ``.json`` file; None if it does not exist."""
    try:
        record = bounded_json.read(folder / name)
    except FileNotFoundError:
        return None
    except ValueError:
        raise _damaged(folder, name) from None
    if not isinstance(record, dict) or record.get("format") != FORMAT:
        found = record.get("format") if isinstance(record, dict) else None
        raise ValueError(
            f"{folder / name} has the format {found}, but this version of jdml reads {FORMAT}; "
            "prepare the text again."
        )
    return record


def read_index(folder: Path, number: int, sizes: dict[str, int]) -> tuple[np.ndarray, np.ndarray]:
    """A shard's index, uint32 [documents, 3]; and bool [documents], which ones are continued."""
    count = sizes["documents"]
    index = _read_part(folder, f"{number:05}.index", 0, 12 * count, sizes["checksum"])
    bits = bytes(-(-count // 8))  # a zero bit per document, rounded up to whole bytes
    if "continued" in sizes:
        bits = _read_part(folder, f"{number:05}.continued", 0, len(bits), sizes["continued"])
    is_continued = np.unpackbits(np.frombuffer(bits, np.uint8), count=count).view(np.bool_)
    return np.frombuffer(index, "<u4").reshape(-1, 3), is_continued


def read_document(folder: Path, shard: int, start: int, row: npt.NDArray[np.uint32]) -> Sample:
    """The ids and the loss mask of the document with this row of the index, in one request."""
    name, size = f"{shard:05}.tokens", int(row[LENGTH])
    tokens = np.frombuffer(_read_part(folder, name, 4 * start, 4 * size, row[CHECKSUM]), "<u4")
    # ``COUNTS`` is the highest bit, which holds the loss mask.
    return (tokens & ~COUNTS).view(np.int32), tokens >= COUNTS


def _index(chunk: Chunk) -> npt.NDArray[np.uint32]:
    starts = np.concatenate([[0], np.cumsum(chunk.lengths)])
    data = chunk.tokens.astype("<u4", copy=False).data
    places = starts.tolist()
    checksums = [zlib.crc32(data[a:b]) for a, b in itertools.pairwise(places)]
    columns: list[Any] = [chunk.lengths, num_counted(chunk.tokens >= COUNTS, starts), checksums]
    return np.stack(columns, axis=1).astype("<u4")


def _read_part(folder: Path, name: str, start: int, size: int, checksum: Any) -> bytes:
    try:
        data = read_between(f"{os.fspath(folder)}/{name}", start, start + size)
    except FileNotFoundError:
        raise _damaged(folder, name) from None
    if len(data) != size or zlib.crc32(data) != checksum:
        raise _damaged(folder, name)
    return data


def _damaged(folder: Path, name: str) -> ValueError:
    return ValueError(
        f"{folder / name} is missing or damaged; remove {folder}, and the text is prepared again."
    )
