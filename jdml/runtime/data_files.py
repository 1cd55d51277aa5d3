"""Opens data files, on a disk or in a bucket, and decompresses them.

The compression is detected from the first bytes of a file, not from its suffix.
"""

import bz2
import contextlib
import errno
import gzip
import io
import lzma
import os
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Any

import numpy as np

from jdml.runtime import storage


@contextlib.contextmanager
def _open_zstd(file: IO[bytes]) -> Iterator[io.BufferedIOBase]:
    from compression import zstd  # Python can be built without it

    try:
        with zstd.open(file, options={zstd.DecompressionParameter.window_log_max: 31}) as content:
            yield content
    except zstd.ZstdError as error:
        raise EOFError(str(error)) from None


_COMPRESSED: dict[bytes, Any] = {
    b"\x1f\x8b\x08": gzip.open,
    b"BZh": bz2.open,
    b"\xfd7zXZ\x00": lzma.open,
    b"\x28\xb5\x2f\xfd": _open_zstd,
}
COMPRESSED_SUFFIXES = (".gz", ".bz2", ".xz", ".zst", ".zstd")

NPY = b"\x93NUMPY"


def without_compression(path: str | os.PathLike[str]) -> Path:
    """The path without a compression suffix such as ``.gz``."""
    path = Path(path)
    return path.with_suffix("") if path.suffix.lower() in COMPRESSED_SUFFIXES else path


def existing(path: str | os.PathLike[str], what: str) -> Path | str:
    """Checks that a file exists, and returns its local path or its URL in a bucket.

    Raises:
      OSError: the file does not exist, or its bucket cannot be read. The message calls it ``what``.
      ValueError: it is a pipe or a device.
    """
    file = storage.url_of(path) or Path(path).expanduser()
    if not (file.exists() if isinstance(file, Path) else storage.size_of(file) is not None):
        raise FileNotFoundError(
            errno.ENOENT, f"no such {what}; give the path of one that exists", str(file)
        )
    _refuse_pipe(file)
    return file


@contextlib.contextmanager
def opened(
    path: str | os.PathLike[str], read_ahead: int = storage.READ_AHEAD
) -> Iterator[IO[bytes]]:
    """Opens a file for reading, and decompresses it if needed.

    Raises:
      ValueError: the file is a pipe or a device, or its compressed data are damaged.
    """
    _refuse_pipe(path)
    with storage.open_file(path, read_ahead) as file:
        try:
            with (_unpacker(file) or contextlib.nullcontext)(file) as content:
                yield content
        except (EOFError, gzip.BadGzipFile, zlib.error, lzma.LZMAError) as error:
            raise ValueError(
                f"{path} is a compressed file that is incomplete or damaged ({error}); copy it "
                "again."
            ) from None
        except OSError as error:  # read errors do not name the file
            reason = f"cannot read this file: {error.strerror or error}"
            raise OSError(error.errno, reason, os.fspath(path)) from error


def first_bytes(path: str | os.PathLike[str]) -> bytes:
    """The first 4,096 bytes of the decompressed content."""
    with opened(path, read_ahead=4096) as file:
        return file.read(4096)


def is_compressed(path: str | os.PathLike[str]) -> bool:
    """Checks whether the file starts with the magic bytes of a supported compression format."""
    with storage.open_file(path, 8) as file:
        return _unpacker(file) is not None


def _unpacker(file: IO[bytes]) -> Any:
    """Returns the function that opens this file for decompression; None if uncompressed."""
    start = file.read(8)
    file.seek(0)
    return next((how for magic, how in _COMPRESSED.items() if start.startswith(magic)), None)


def _refuse_pipe(path: str | os.PathLike[str]) -> None:
    if os.path.exists(path) and not (os.path.isfile(path) or os.path.isdir(path)):
        raise ValueError(
            f"{path} is a pipe or a device, but data are read more than once; write them to a "
            "file, which may be compressed, and give its path."
        )


def read_npy_header(file: IO[bytes]) -> tuple[tuple[int, ...], bool, np.dtype[Any]]:
    """Reads the header of a ``.npy`` file: shape, whether it has Fortran order, and dtype."""
    if np.lib.format.read_magic(file) == (1, 0):
        return np.lib.format.read_array_header_1_0(file)
    return np.lib.format.read_array_header_2_0(file)
