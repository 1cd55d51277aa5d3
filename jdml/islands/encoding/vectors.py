"""Model-sized f32 vectors, backed by temporary files to save host memory.

An island holds several flat copies of its weights. ``Scratch`` allocates them, and ``Window`` and
``Patchwork`` are views that avoid storing or copying a full vector.
"""

import collections
import contextlib
import dataclasses
import mmap
import os
import tempfile
import weakref
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import IO, Protocol

import numpy as np

from jdml.islands.encoding.formats import Floats
from jdml.runtime.wording import format_bytes

LARGEST_IN_MEMORY = 64 << 20
"""Vectors up to this many bytes are NumPy arrays; larger ones are files."""

_SPARE_FILES = 6


class Vector(Protocol):
    """A 1-D f32 vector, such as a NumPy array. Threads may use different slices at once."""

    @property
    def size(self) -> int: ...

    def __getitem__(self, where: slice, /) -> Floats:
        """These elements; the caller must not modify them, and they may show later writes."""

    def __setitem__(self, where: slice, values: Floats, /) -> None: ...


def overlap(a: slice, b: slice) -> slice | None:
    """The elements that are in both ranges, if any."""
    start, stop = max(a.start, b.start), min(a.stop, b.stop)
    return slice(start, stop) if start < stop else None


@dataclasses.dataclass(frozen=True)
class Window:
    """A vector of which only a ``span`` is stored; it reads 0 and writes nothing outside."""

    local: Vector
    span: slice
    size: int

    def __getitem__(self, where: slice, /) -> Floats:
        both = overlap(where, self.span)
        if both == where:
            return self.local[_relative(self.span, where)]
        values = np.zeros(where.stop - where.start, np.float32)
        if both:
            values[_relative(where, both)] = self.local[_relative(self.span, both)]
        return values

    def __setitem__(self, where: slice, values: Floats, /) -> None:
        if both := overlap(where, self.span):
            self.local[_relative(self.span, both)] = values[_relative(where, both)]


@dataclasses.dataclass(frozen=True)
class Patchwork:
    """A read-only vector that shows spans of other vectors, and zeros between them.

    If a round updates only a range of the global model, the new model shares the remaining elements
    with the previous one.

    Each patch is ``(span, vector)``, and supplies ``vector[span]`` at the same indices.
    """

    size: int
    patches: Sequence[tuple[slice, Vector]] = ()

    def __getitem__(self, where: slice, /) -> Floats:
        where = slice(*where.indices(self.size)[:2])
        patches = _patches(self, where)
        # If one patch covers the whole range, no copy is needed.
        if patches and patches[0][0] == where:
            return patches[0][1][where]
        values = np.zeros(where.stop - where.start, np.float32)
        for span, vector in patches:
            values[_relative(where, span)] = vector[span]
        return values

    def __setitem__(self, where: slice, values: Floats, /) -> None:
        raise TypeError("A patched vector is read-only.")


def patched(old: Vector, new: Vector, spans: Iterable[slice]) -> Vector:
    """``old`` with the elements of ``new`` in these spans; nothing is copied."""
    for span in spans:
        if span == slice(0, old.size):
            return new
        before, after = (
            _patches(old, slice(0, span.start)),
            _patches(old, slice(span.stop, old.size)),
        )
        old = Patchwork(old.size, [*before, *_patches(new, span), *after])
    return old


def restricted(vector: Vector, spans: Iterable[slice]) -> Vector:
    """The vector in these spans, and zeros elsewhere."""
    return patched(Patchwork(vector.size), vector, spans)


def _patches(vector: Vector, where: slice) -> list[tuple[slice, Vector]]:
    """Returns the patches in ``where``. Patchworks never nest, so hidden vectors can be freed."""
    patches = vector.patches if isinstance(vector, Patchwork) else [(where, vector)]
    return [(both, x) for span, x in patches if (both := overlap(span, where))]


def _relative(outer: slice, inner: slice) -> slice:
    return slice(inner.start - outer.start, inner.stop - outer.start)


class Scratch:
    """Allocates vectors; large ones are unnamed temporary files, which vanish with the process.

    The file of a vector that is no longer referenced is reused for the next vector of that size,
    because overwriting cached pages is faster than getting new ones.

    Args:
      folder: A local folder for the files; None for the system's temporary folder.
    """

    def __init__(self, folder: Path | None) -> None:
        self._folder = Path(folder or tempfile.gettempdir())
        self._spare = collections.deque[_File](maxlen=_SPARE_FILES)

    def vector(self, size: int, share: float = 1.0) -> Vector:
        """Allocates an uninitialized vector.

        If it holds only the fraction ``share`` of a larger vector, the larger size decides whether
        it is stored in a file.

        Raises:
          OSError: the disk is full, or the folder cannot be written.
        """
        if 4 * size <= LARGEST_IN_MEMORY * share:
            return np.empty(size, np.float32)
        with _explained(self._folder, size):
            file = self._spare_file(4 * size) or _File(self._folder, 4 * size)
        vector = _FileVector(file, size)
        weakref.finalize(vector, self._spare.append, file)
        return vector

    def _spare_file(self, num_bytes: int) -> _File | None:
        """Takes a reusable file, if any. It may be a little larger, because vector sizes vary."""
        for file in self._spare.copy():
            with contextlib.suppress(ValueError, IndexError):  # another thread was faster
                if num_bytes <= file.num_bytes <= 1.25 * num_bytes:
                    self._spare.remove(file)
                    return file
        return None

    def forget(self) -> None:
        """Closes the files that are cached for reuse."""
        self._spare.clear()

    def file(self) -> IO[bytes]:
        """An empty file without a name, which stays in memory while it is small."""
        folder = os.fspath(self._folder) if self._folder.is_dir() else None
        return tempfile.SpooledTemporaryFile(LARGEST_IN_MEMORY, dir=folder)


class _File:
    """A file of zeros, which is open for as long as it is referenced."""

    def __init__(self, folder: Path, num_bytes: int) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryFile(dir=folder) as file:
            self.descriptor = os.dup(file.fileno())
        weakref.finalize(self, os.close, self.descriptor)
        self.folder, self.num_bytes = folder, num_bytes
        os.ftruncate(self.descriptor, num_bytes)
        if hasattr(os, "posix_fallocate"):  # a full disk shows now, and not in a later write
            os.posix_fallocate(self.descriptor, 0, num_bytes)


class _Mapped(mmap.mmap):
    vector: Vector  # its file must not serve another vector while these pages are in use


class _FileVector:
    """Maps only the slices that are in use, because mapped pages count as resident."""

    def __init__(self, file: _File, size: int) -> None:
        self._file, self.size = file, size

    def __getitem__(self, where: slice, /) -> Floats:
        offset, length = self._range(where)
        if not length:
            return np.empty(0, np.float32)
        # A mapping must start at an aligned offset, so it includes some preceding bytes.
        lead_bytes = offset % mmap.ALLOCATIONGRANULARITY
        flags = mmap.MAP_SHARED | getattr(mmap, "MAP_POPULATE", 0)
        with _explained(self._file.folder, self.size):
            pages = _Mapped(
                self._file.descriptor,
                lead_bytes + 4 * length,
                flags,
                mmap.PROT_READ,
                offset=offset - lead_bytes,
            )
        pages.vector = self
        return np.frombuffer(pages, np.float32, length, lead_bytes)

    def __setitem__(self, where: slice, values: Floats, /) -> None:
        offset, length = self._range(where)
        rest = np.ascontiguousarray(np.broadcast_to(values, length), np.float32).view(np.uint8).data
        with _explained(self._file.folder, self.size):
            while rest:  # one call writes at most 2 GB
                done = os.pwrite(self._file.descriptor, rest, offset)
                rest, offset = rest[done:], offset + done

    def _range(self, where: slice) -> tuple[int, int]:
        """The offset in bytes, and the number of elements."""
        elements = range(self.size)[where]
        assert elements.step == 1
        return 4 * elements.start, len(elements)


@contextlib.contextmanager
def _explained(folder: Path, size: int) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise OSError(
            f"An island keeps copies of the trained weights, here {format_bytes(4 * size)}, in "
            f"{folder}: {error.strerror or error}. Free up space there, or give the run a folder "
            "on a larger disk."
        ) from error
