"""A corpus: one long array of token ids, and its split into training and validation parts."""

import codecs
import dataclasses
import hashlib
import os
import sysconfig
import warnings
from collections import Counter
from collections.abc import Iterable, Sequence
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
from jdml.runtime.data_files import without_compression
from jdml.runtime.decoding import SUFFIXES, opened_utf8, text_start
from jdml.runtime.storage import as_path, fetched, scheme_of
from jdml.runtime.warning_categories import JdmlWarning
from jdml.text.folders import list_files
from jdml.text.summary import Summary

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
    path: str | os.PathLike[str] | None = None,
    *,
    vocab_size: int | None = None,
    dtype: npt.DTypeLike | None = None,
    suffixes: Sequence[str] = SUFFIXES,
    max_bytes: int | None = None,
    encoding: str | None = None,
) -> Corpus:
    """Reads text or tokens from a path; without a path, the source of Python's standard library.

    Args:
      path: Text file or folder (each byte of the UTF-8 text is a token), or a token file ``.bin``,
        ``.npy`` or ``.npz``. Files compressed with gzip, bzip2, xz or zstd are read into memory.
        From a ``.bin`` or ``.npy`` file in a bucket (``gs://…``, ``s3://…``), each process fetches
        only the tokens of its rows; other files are copied to its temporary folder.
      vocab_size: Size of the vocabulary; required for a token file, 256 by default for text.
      dtype: Data type of the ids in a ``.bin`` file, such as ``"uint16"``.
      suffixes: Suffixes of the text files to read from a folder.
      max_bytes: Maximum number of bytes of text to read.
      encoding: Encoding of text that is not UTF-8 and has no byte-order mark, such as ``"cp1252"``.

    Raises:
      OSError: the path does not exist or cannot be read. The error has the path.
      ValueError: the file is empty or has another format. The message says what was found and what
        was expected.
    """
    name = str(path if path is None or not scheme_of(path) else as_path(path))
    if path is not None and holds_tokens(path):
        tokens = open_tokens(path, dtype)
        if vocab_size is None:
            raise ValueError(f"{name} contains token ids; pass vocab_size, the number of ids.")
        return Corpus(tokens, vocab_size, name)
    if dtype is not None:
        raise ValueError(
            f"dtype {dtype} was given for text, whose tokens are bytes; it is for .bin files."
        )
    vocab_size = NUM_BYTE_IDS if vocab_size is None else vocab_size
    if path is None:
        data = standard_library() if max_bytes is None else standard_library(max_bytes)
        return Corpus(data, vocab_size, "Python's standard library")
    return Corpus(read_text(path, suffixes, max_bytes, encoding), vocab_size, name)


Bytes = npt.NDArray[np.uint8]

# Tests are left out because they contain unusual bytes and long tables; the other folders because
# they differ between machines with the same Python version.
_NOT_LIBRARY = frozenset(
    {"test", "tests", "idle_test", "site-packages", "dist-packages", "__pycache__", "lib-dynload"}
)
_NOT_LIBRARY_FILES = frozenset({"sitecustomize.py", "usercustomize.py", "_distutils_system_mod.py"})


def read_text(
    path: str | os.PathLike[str],
    suffixes: Sequence[str] = SUFFIXES,
    max_bytes: int | None = None,
    encoding: str | None = None,
) -> Bytes:
    """The text of a file, or of every file in a folder, joined by newlines, as UTF-8.

    Text with a byte-order mark is decoded accordingly, and files compressed with gzip, bzip2, xz or
    zstd are decompressed. Any other text is used unchanged, with a warning if it is not UTF-8. A
    file that needs no conversion is memory-mapped. A folder is read recursively, sorted by relative
    path; hidden files and folders are skipped.

    Args:
      path: File (any suffix) or folder. From a bucket (``gs://…``, ``s3://…``) it is copied to the
        folder of temporary files.
      suffixes: Suffixes of the files to read from a folder, such as ``(".txt",)``, which includes
        ``.TXT`` and ``.txt.gz``.
      max_bytes: Maximum number of bytes to read.
      encoding: Encoding of text without a byte-order mark, such as ``"cp1252"``.

    Returns:
      uint8 ``[num_bytes]``.

    Raises:
      OSError: the path does not exist or cannot be read. The error has the path.
      ValueError: the file is empty, truncated, or has another format or encoding; or the folder has
        no text files with these suffixes.
    """
    if scheme_of(path):
        with fetched(path) as copy:
            return read_text(copy, suffixes, max_bytes, encoding)
    root, files = Path(path).expanduser(), list_files(path, Summary())
    if not root.is_dir():
        return _load_text_file(root, encoding)[:max_bytes]
    wanted = tuple(s if s.startswith(".") else f".{s}" for s in suffixes)
    suffix_by_path = {file.path: without_compression(file.name).suffix.lower() for file in files}
    data = _join(
        (file for file in suffix_by_path if suffix_by_path[file] in wanted), max_bytes, encoding
    )
    if not data.size:
        others = Counter(x or "(no suffix)" for x in suffix_by_path.values() if x not in wanted)
        seen = ", ".join(f"{n} {suffix}" for suffix, n in others.most_common(5)) or "no files"
        raise ValueError(
            f"no text in {root}: looked for non-empty files ending in {' '.join(wanted)} and found "
            f"none (other files there: {seen}). Give a folder of text, or its suffixes."
        )
    return data


def standard_library(max_bytes: int = 16 << 20) -> Bytes:
    """The source of Python's standard library: about 11 MB of text that every machine has.

    It consists of the ``.py`` files under ``sysconfig.get_path("stdlib")``, sorted by relative
    path, without tests and without files that are generated when Python is built. The bytes are the
    same for the same Python version.

    Args:
      max_bytes: Maximum number of bytes to read.

    Returns:
      uint8 ``[num_bytes]``.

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
    data = _join(files, max_bytes, None)
    if not data.size:
        raise ValueError(
            f"Python's standard library at {root} holds no .py files; give a text file or folder."
        )
    return data


def _join(paths: Iterable[Path | str], max_bytes: int | None, encoding: str | None) -> Bytes:
    parts, size = [], 0
    for path in paths:
        if data := _read(path, encoding):
            parts.append(data if data.endswith(b"\n") else data + b"\n")
            size += len(parts[-1])
        if max_bytes is not None and size >= max_bytes:
            break
    return np.frombuffer(b"".join(parts), np.uint8)[:max_bytes]


def _read(path: Path | str, encoding: str | None) -> bytes:
    with opened_utf8(path, encoding) as file:
        return file.read()


def _load_text_file(path: Path, encoding: str | None) -> Bytes:
    start = text_start(path, encoding)
    if start is None or start == path.stat().st_size:  # an empty text cannot be mapped
        data = np.frombuffer(_read(path, encoding), np.uint8)
    else:
        data = np.asarray(np.memmap(path, np.uint8, "r", start))
    if not data.size:
        raise ValueError(f"the text file {path} is empty; give a file that holds text.")
    try:
        # The part that is looked at may end within a character.
        codecs.getincrementaldecoder("utf-8")().decode(data[: 1 << 20].tobytes())
    except UnicodeDecodeError as error:
        warnings.warn(
            f"{path} is not valid UTF-8 from byte {error.start} on, so its bytes are used "
            'unchanged. Pass its encoding, such as encoding="cp1252", to train on UTF-8.',
            JdmlWarning,
            stacklevel=3,
        )
    return data
