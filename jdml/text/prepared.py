"""Tokenizes documents once into a cache of shard files, from which each host reads its own rows.

Unlike ``encode_documents``, this streams the data and keeps no tokens in memory. An interrupted
preparation resumes after its last complete shard. ``shards`` defines the file format.
"""

import concurrent.futures
import dataclasses
import hashlib
import json
import os
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Self

import numpy as np
import numpy.typing as npt

from jdml.runtime.storage import as_path, scheme_of
from jdml.text import shards, tokenizing
from jdml.text.documents import Documents
from jdml.text.encoded import (
    EncodedDocuments,
    Mask,
    Sample,
    TemplateDate,
    TokenizedDocuments,
    check_not_empty,
    with_template_date,
)
from jdml.text.summary import Summary
from jdml.text.tokenizing import BatchEncoder, tokenize
from jdml.text.windows import Chunk, LongDocuments, Windows

SHARD_TOKENS = 1 << 23
"""Tokens in a shard, roughly; an interruption loses at most as many."""

TOKENIZATION_VERSION = 5
"""The version of the tokenization pipeline, and part of the cache key. Increase it whenever the
same input gives different tokens, or is batched into different jobs by ``tokenize``.
"""

_REQUESTS = 16
_SECONDS_BETWEEN_REPORTS = 10


@dataclasses.dataclass(frozen=True, eq=False)  # arrays do not compare to one bool
class PreparedDocuments(TokenizedDocuments):
    """Tokenized documents in files; memory holds 21 bytes for each document, and no tokens.

    Attributes:
      folder: The folder of the shards, on a disk or in a bucket.
      index: uint32 [num_documents, 3]: tokens, tokens with a loss, and checksum.
      shard_starts: int64 [num_shards], the offset of each shard among the tokens of all shards.
      starts, name, summary, dated, is_continued: As for ``TokenizedDocuments``.
      places: int64 [num_documents], each document's offset among those tokens; None if equal to
        ``starts``.
    """

    folder: Path
    index: npt.NDArray[np.uint32]
    starts: npt.NDArray[np.int64]
    shard_starts: npt.NDArray[np.int64]
    name: str
    summary: Summary
    dated: TemplateDate | None = None
    is_continued: Mask | None = None
    places: npt.NDArray[np.int64] | None = None

    def __getitem__(self, number: int) -> Sample:
        """The ids of one document, and whether each contributes to the loss.

        Raises:
          ValueError: its shard is missing or damaged.
        """
        row, start = self.index[number], self._places[number]
        shard = int(np.searchsorted(self.shard_starts, start, side="right")) - 1
        place = int(start - self.shard_starts[shard])
        return shards.read_document(self.folder, shard, place, row)

    def read(self, numbers: Sequence[int]) -> list[Sample]:
        """Reads several documents; a bucket gets several requests at a time."""
        if scheme_of(self.folder) is None:
            return super().read(numbers)
        with concurrent.futures.ThreadPoolExecutor(_REQUESTS) as threads:
            return list(threads.map(self.__getitem__, numbers))

    def num_counted(self) -> npt.NDArray[np.integer[Any]]:
        """For each document, the number of tokens that contribute to the loss."""
        return self.index[:, shards.COUNTED]

    def fingerprint(self) -> str:
        """Hash of the documents' lengths and checksums, as 16 hex digits."""
        return hashlib.blake2b(self.index.data, digest_size=8).hexdigest()

    def in_memory(self) -> EncodedDocuments:
        """The same documents in the host's memory."""
        ids, counts = map(np.concatenate, zip(*self.read(range(len(self))), strict=True))
        return EncodedDocuments(
            ids, counts, self.starts, self.name, self.summary, is_continued=self.is_continued
        )

    @property
    def _places(self) -> npt.NDArray[np.int64]:
        return self.starts[:-1] if self.places is None else self.places

    def _with_only(self, is_kept: Mask, **fields: Any) -> Self:
        index, places = self.index[is_kept], self._places[is_kept]
        return dataclasses.replace(self, index=index, places=places, **fields)


def prepare_documents(
    documents: Documents,
    tokenizer: BatchEncoder,
    seq_len: int,
    folder: str | os.PathLike[str],
    *,
    vocab_size: int | None = None,
    long: LongDocuments = "refuse",
    name: str | None = None,
    processes: int | None = None,
    progress: Callable[[str], object] | None = lambda line: print(line, file=sys.stderr),
    max_seq_len: int | None = None,
    scratch: Path | None = None,
    stored_versions: Sequence[int] = (),
) -> PreparedDocuments:
    """Tokenizes documents into shards, unless they are there already.

    The result is that of ``encode_documents``, but the tokens stay in files. These are in a
    subfolder that is named by a hash of the data (paths, sizes and modification times), the
    tokenizer, the template and the arguments. A later call with the same hash reads no text. After
    an interruption it reads the text again, and tokenizes only what follows the last complete
    shard.

    Args:
      documents: The result of ``read_documents``; it is read from its beginning.
      tokenizer: The result of ``load_tokenizer``.
      seq_len, vocab_size, long, processes: As for ``encode_documents``.
      folder: Where prepared texts are kept, on a disk or in a bucket.
      name: Name of the documents in messages; by default that of their source.
      progress: Is called with a line every ten seconds; by default it is printed.
      max_seq_len: The model's context length; errors do not suggest a longer window than this.
      scratch: Where to write instead, if ``folder`` does not have these shards.
      stored_versions: Other values of ``TOKENIZATION_VERSION`` whose shards are used if ``folder``
        has them, for a run that must keep its tokens.

    Raises:
      ValueError: as for ``read_documents`` and ``encode_documents``; or a shard is damaged.
    """
    if not isinstance(documents, Documents):
        got = type(documents).__name__
        raise ValueError(f"expected the result of read_documents, got {got}; use encode_documents.")
    title, root = name or documents.name, as_path(os.path.expanduser(folder))
    _check_outside(root, documents.source)

    def open_or_write(tokenizer: Any, dated: TemplateDate | None) -> PreparedDocuments:
        reader = dataclasses.replace(documents)  # a copy, which starts at the beginning
        key = [tokenizing.JOB_SIZE, SHARD_TOKENS, reader.stamp(), reader.summary.to_json()]
        key += [tokenizer.fingerprint(), seq_len, long, vocab_size]
        current_folder = (scratch or root) / _subfolder(TOKENIZATION_VERSION, key)
        candidates = [root / _subfolder(x, key) for x in (*stored_versions, TOKENIZATION_VERSION)]
        candidates.append(current_folder)
        cache_folder = next((x for x in candidates if shards.read_record(x, shards.INDEX)), None)
        if cache_folder is None:
            windows = Windows(seq_len, long, vocab_size, max_seq_len)
            cache_folder = current_folder
            _write(reader, tokenizer, windows, cache_folder, title, processes, progress)
        return dataclasses.replace(open_prepared(cache_folder), name=title, dated=dated)

    result = with_template_date(tokenizer, open_or_write)
    result.summary.warn(title)
    return result


def open_prepared(folder: str | os.PathLike[str]) -> PreparedDocuments:
    """Opens the shards in the ``folder`` of a ``PreparedDocuments``; the text is not needed.

    Raises:
      ValueError: the preparation has not finished, or its files are damaged.
    """
    place = as_path(folder)
    record = shards.read_record(place, shards.INDEX)
    if record is None:
        raise ValueError(f"{place} has no {shards.INDEX}; run prepare_documents to completion.")
    read = [shards.read_index(place, n, sizes) for n, sizes in enumerate(record["shards"])]
    parts, continued = zip(*read, strict=True)
    index, is_continued = np.concatenate(parts), np.concatenate(continued)
    starts = np.concatenate([[0], np.cumsum(index[:, shards.LENGTH], dtype=np.int64)])
    shard_starts = starts[np.cumsum([0, *map(len, parts[:-1])])]
    summary = Summary.from_json(record["summary"])
    return PreparedDocuments(
        place, index, starts, shard_starts, record["name"], summary, is_continued=is_continued
    )


def _subfolder(rules: int, key: list[Any]) -> str:
    text = json.dumps([shards.FORMAT, rules, *key])
    return hashlib.blake2b(text.encode(), digest_size=12).hexdigest()


def _check_outside(folder: Path, source: Any) -> None:
    """Raises ``ValueError`` if ``folder`` is inside ``source``, unless within a hidden folder."""
    if not isinstance(source, (str, os.PathLike)):
        return
    inner, outer = (
        Path(os.fspath(x)) if scheme_of(x) else Path(x).expanduser().resolve()
        for x in (folder, source)
    )
    if inner.is_relative_to(outer) and "/." not in f"/{'/'.join(inner.relative_to(outer).parts)}":
        raise ValueError(
            f"{folder} is inside {source}, so its files would be read as text; prepare the text "
            "into another folder (--prepared)."
        )


def _write(
    documents: Documents,
    tokenizer: Any,
    windows: Windows,
    folder: Path,
    name: str,
    processes: int | None,
    progress: Callable[[str], object] | None,
) -> None:
    """Writes the shards that are missing, and then the index.

    ``tokenize`` processes the text in batches called *jobs*, and ``windows`` turns each job's
    result into a *chunk* of documents. Chunks are buffered until they fill a shard. Each shard's
    record stores the number of finished jobs and the state of ``windows``, so that an interrupted
    call can resume from the last record.
    """
    records: list[dict[str, Any]] = []
    while (record := shards.read_record(folder, f"{len(records):05}.json")) is not None:
        records.append(record)
    num_jobs = num_tokens = 0
    if records:
        state = records[-1]["state"]
        num_jobs, num_tokens, windows.num_seen = state["jobs"], state["tokens"], state["seen"]
        windows.rest, windows.has_piece = np.array(state["rest"], np.uint32), state["has_piece"]
        windows.summary = Summary.from_json(state["summary"])
        if progress is not None:
            progress(f"{name}: the preparation resumes after {num_tokens:,} tokens")
    chunks: list[Chunk] = []

    def write_shard() -> None:
        state = {"jobs": num_jobs, "tokens": num_tokens, "seen": windows.num_seen}
        rest = windows.rest.tolist() if windows.num_seen else []
        window_state = {
            "rest": rest,
            "has_piece": windows.has_piece,
            "summary": windows.summary.to_json(),
        }
        records.append(shards.write_shard(folder, len(records), chunks, state | window_state))
        chunks.clear()

    num_written, last_report_time = num_tokens, time.monotonic()
    results = tokenize(
        documents.stream, tokenizer, first_job=num_jobs, processes=processes, enough=windows.enough
    )
    for chunk, last_document in windows.chunks(results):
        num_jobs, num_tokens = num_jobs + 1, num_tokens + chunk.tokens.size
        if chunk.tokens.size:
            chunks.append(chunk)
        if num_tokens - num_written >= SHARD_TOKENS:
            write_shard()
            num_written = num_tokens
        if progress is not None and time.monotonic() - last_report_time > _SECONDS_BETWEEN_REPORTS:
            progress(f"{name}: {num_tokens:,} tokens prepared, up to {last_document}")
            last_report_time = time.monotonic()
    if chunks:
        write_shard()
    windows.summary.update(documents.summary)
    check_not_empty(len(records), name, windows.summary)
    sizes = [record["shard"] for record in records]
    fields = {"name": name, "shards": sizes, "summary": windows.summary.to_json()}
    shards.write_record(folder, shards.INDEX, fields)
