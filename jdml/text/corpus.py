"""A corpus: one long array of token ids, and its split into training and validation parts."""

import dataclasses
import hashlib
import os
import sysconfig
from collections.abc import Sequence
from pathlib import Path

import numpy as np
import numpy.typing as npt

from jdml.partition.tokens import (
    RemoteTokens,
    Tokens,
    check_ids,
    holds_tokens,
    open_tokens,
    sample_blocks,
)
from jdml.runtime.decoding import text_blocks
from jdml.runtime.storage import as_path, scheme_of
from jdml.text.contents import Document, LongText, Messages, Pair
from jdml.text.documents import Documents

NUM_BYTE_IDS = 256

_NUM_PROBES, _PROBE_LENGTH = 32, 256


@dataclasses.dataclass(frozen=True, eq=False)  # arrays do not compare to one bool
class Corpus:
    """The token ids of a text, in order.

    Attributes:
      tokens: Integers ``[num_tokens]``; the array may be memory-mapped from a file, or stand for
        a file in a bucket.
      vocab_size: Size of the vocabulary; every token is in ``0 .. vocab_size - 1``.
      name: Name of the corpus in messages: a path or a description.

    Raises:
      ValueError: a token is outside the vocabulary. A long corpus is only spot-checked.
    """

    tokens: Tokens | RemoteTokens
    vocab_size: int
    name: str

    def __post_init__(self) -> None:
        if not 1 <= self.vocab_size <= 2**31:
            raise ValueError(f"vocab_size must lie in 1 .. 2**31, got {self.vocab_size}.")
        if isinstance(self.tokens, RemoteTokens):
            for start, probe in self._probes():
                check_ids(probe, self.vocab_size, self.name, start)
        else:
            check_ids(self.tokens, self.vocab_size, self.name)

    def windows(self, starts: npt.NDArray[np.int64], length: int) -> Tokens:
        """The ``length`` tokens from each start on, ``[starts, length]``."""
        if isinstance(self.tokens, RemoteTokens):
            return self.tokens.windows(starts, length)
        return np.lib.stride_tricks.sliding_window_view(self.tokens, length)[starts]

    def split(self, holdout: float = 0.05) -> tuple[Corpus, Corpus]:
        """``(train, validation)``: the last fraction ``holdout`` of the tokens is for validation.

        Both parts are contiguous, so that no sequence belongs to both. The split depends only on
        the corpus and the fraction.

        Raises:
          ValueError: the fraction leaves one part empty.
        """
        num_held = round(self.tokens.size * holdout)
        if not 0 < num_held < self.tokens.size:
            raise ValueError(
                f"a holdout of {holdout} of {self.name} ({self.tokens.size} tokens) leaves no "
                "tokens for training or none for validation; use a fraction such as 0.05."
            )
        cut = self.tokens.size - num_held
        return (
            Corpus(self.tokens[:cut], self.vocab_size, f"{self.name} (training part)"),
            Corpus(self.tokens[cut:], self.vocab_size, f"{self.name} (validation part)"),
        )

    def fingerprint(self) -> str:
        """Hash of the length and the ids (at most 16 M, evenly spaced), as 16 hex digits."""
        digest = hashlib.blake2b(str(self.tokens.size).encode(), digest_size=8)
        for _, block in sample_blocks(self.tokens):
            digest.update(block.astype("<i4").tobytes())
        return digest.hexdigest()

    def short_fingerprint(self) -> str:
        """Hash of the length and of 8,192 ids, for a corpus in a bucket."""
        digest = hashlib.blake2b(str(self.tokens.size).encode(), digest_size=8)
        for _, probe in self._probes():
            digest.update(probe.astype("<i4").tobytes())
        return f"short.1:{digest.hexdigest()}"

    def _probes(self) -> list[tuple[int, Tokens]]:
        """Returns ``(start, tokens)`` for a few short, evenly spaced windows of the corpus."""
        length = min(_PROBE_LENGTH, self.tokens.size)
        windows_to_cover = -(-self.tokens.size // _PROBE_LENGTH)  # rounded up
        number = min(_NUM_PROBES, windows_to_cover)
        starts = np.linspace(0, self.tokens.size - length, number).astype(np.int64)
        return list(zip(starts.tolist(), self.windows(starts, length), strict=True))


def read_corpus(
    path: str | os.PathLike[str] | Documents | None = None,
    *,
    vocab_size: int | None = None,
    dtype: npt.DTypeLike | None = None,
    suffixes: Sequence[str] = (),
    max_bytes: int | None = None,
    encoding: str | None = None,
    split: str | None = None,
) -> Corpus:
    """Reads text or tokens from a path; without a path, the source of Python's standard library.

    Text is read as by ``read_documents``, and each byte of its UTF-8 is a token. Each row of a
    table and each file of a folder ends with a newline.

    Args:
      path: Text file, table or folder; the result of ``read_documents``; or a token file ``.bin``,
        ``.npy`` or ``.npz``. A local, uncompressed text or token file is memory-mapped. From a
        ``.bin`` or ``.npy`` file in a bucket (``gs://…``, ``s3://…``), each process fetches only
        the tokens of its rows. All other data is read into memory.
      vocab_size: Size of the vocabulary; required for a token file, 256 by default for text.
      dtype: Data type of the ids in a ``.bin`` file, such as ``"uint16"``.
      suffixes: Suffixes of the files to read from a folder; by default all that hold data.
      max_bytes: Maximum number of bytes of text to read.
      encoding, split: As for ``read_documents``.

    Raises:
      OSError: the path does not exist or cannot be read. The error has the path.
      ValueError: the file is empty or has another format. The message says what was found and what
        was expected.
    """
    if isinstance(path, str | os.PathLike):
        if holds_tokens(path):
            tokens = open_tokens(path, dtype)
            if vocab_size is None:
                raise ValueError(f"{path} contains token ids; pass vocab_size, the number of ids.")
            return Corpus(tokens, vocab_size, str(as_path(path)))
        path = Documents(path, encoding=encoding, split=split, suffixes=suffixes)
    if dtype is not None:
        raise ValueError(
            f"dtype {dtype} was given for text, whose tokens are bytes; it is for .bin files."
        )
    vocab_size = NUM_BYTE_IDS if vocab_size is None else vocab_size
    if path is None:
        return Corpus(standard_library()[:max_bytes], vocab_size, "Python's standard library")
    data = _join_documents(path, max_bytes)[:max_bytes]
    path.summary.warn(path.name)
    if not data.size:
        raise ValueError(f"{path.name} is empty; give data that holds text.")
    return Corpus(data, vocab_size, path.name)


def join_corpora(corpora: Sequence[Corpus]) -> Corpus:
    """Concatenates corpora of one vocabulary in memory; a single one is not copied."""
    if len(corpora) == 1:
        return corpora[0]
    tokens = np.concatenate([np.asarray(corpus.tokens) for corpus in corpora])
    return Corpus(tokens, corpora[0].vocab_size, ", ".join(corpus.name for corpus in corpora))


Bytes = npt.NDArray[np.uint8]

# Tests are left out because they contain unusual bytes and long tables; the other folders because
# they differ between machines with the same Python version.
_NOT_LIBRARY = frozenset(
    {"test", "tests", "idle_test", "site-packages", "dist-packages", "__pycache__", "lib-dynload"}
)
_NOT_LIBRARY_FILES = frozenset({"sitecustomize.py", "usercustomize.py", "_distutils_system_mod.py"})


def standard_library() -> Bytes:
    """The source of Python's standard library: about 11 MB of text that every machine has.

    It consists of the ``.py`` files under ``sysconfig.get_path("stdlib")``, sorted by relative
    path, without tests and without files that are generated when Python is built. The bytes are the
    same for the same Python version.

    Raises:
      ValueError: this Python has no library sources (a frozen or zipped interpreter).
    """
    root, files = Path(sysconfig.get_path("stdlib")), []
    for folder, folders, names in os.walk(root):
        folders[:] = [x for x in folders if x not in _NOT_LIBRARY and not x.startswith("config-")]
        names = [x for x in names if x not in _NOT_LIBRARY_FILES and "_sysconfigdata" not in x]
        files += [Path(folder, name) for name in names if name.endswith(".py")]
    # Sorted by the parts of the path, so that the order does not depend on the path separator.
    files.sort(key=lambda path: path.parts)
    if not files:
        raise ValueError(
            f"Python's standard library at {root} holds no .py files; give a text file or folder."
        )
    data = b"".join(_with_newline(file.read_bytes()) for file in files)
    return np.frombuffer(data, np.uint8)[: 16 << 20]


def _join_documents(documents: Documents, max_bytes: int | None) -> Bytes:
    data = bytearray()
    for document in documents.read_lazily():
        if isinstance(document.content, LongText) and not document.content.is_in_folder:
            return _map_or_decode(document.content)
        data += _with_newline(_to_text(document).encode(errors="replace"))
        if max_bytes is not None and len(data) >= max_bytes:
            break
    return np.frombuffer(data, np.uint8)


def _to_text(document: Document) -> str:
    content = document.content
    if isinstance(content, LongText):
        return "".join(text_blocks(content.path, content.encoding))
    if isinstance(content, Messages):
        content = content.pair or content
    if not isinstance(content, str | Pair):
        raise ValueError(
            f"{document.where}: conversations and token ids cannot be read as bytes; give a "
            "tokenizer (--tokenizer)."
        )
    return content if isinstance(content, str) else content.prompt + content.completion


def _map_or_decode(text: LongText) -> Bytes:
    """Returns the UTF-8 of a file, which may be larger than memory if it is stored as that."""
    blocks = map(str.encode, text_blocks(text.path, text.encoding))
    start = next(blocks, b"")
    if start and text.encoding is None and not scheme_of(text.path):
        stored = np.asarray(np.memmap(text.path, np.uint8, "r"))
        if bytes(stored[: len(start)]) == start:
            return stored
    return np.frombuffer(b"".join([start, *blocks]), np.uint8)


def _with_newline(text: bytes) -> bytes:
    return text + b"\n" if text and not text.endswith(b"\n") else text
