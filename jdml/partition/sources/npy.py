"""Reads ``.npy`` files, and shares arrays between processes through memory-mapped files."""

import contextlib
import math
import os
import shutil
import tempfile
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from jdml.runtime.data_files import existing, read_npy_header
from jdml.runtime.storage import fetched, open_file, read_between


def map_npy(path: str | os.PathLike[str]) -> np.memmap[Any, np.dtype[Any]]:
    """Memory-maps the array of a ``.npy`` file, read-only.

    Pages are loaded when they are first read, and processes that map the same file share them. A
    file in a bucket is copied to the folder of temporary files, and the copy is mapped.

    Raises:
      OSError: the file does not exist or cannot be read; the error has the path.
      ValueError: this is not a ``.npy`` file, or its array has objects or no elements.
    """
    file = existing(path, ".npy file")
    if isinstance(file, str):  # a URL in a bucket; a local file is a Path
        with fetched(file) as copy:
            return map_npy(copy)
    try:
        array = np.load(file, mmap_mode="r", allow_pickle=False)
    except (ValueError, EOFError) as error:
        raise ValueError(f"{file} cannot be read as a .npy array: {error}") from error
    if not isinstance(array, np.memmap):
        raise ValueError(f"{file} holds several arrays; expected a .npy file, which holds one.")
    return array


class NpyRows:
    """Reads rows of a ``.npy`` file on demand, without keeping them in memory.

    The pages of a memory-mapped array count as resident memory of the process once they were read.
    The rows that :meth:`read` returns do so only until the caller deletes them. For a file in a
    bucket, only the rows that are read are fetched.

    Args:
      path: The file, with an array in C order.

    Attributes:
      shape: Shape of the whole array.
      dtype: Its dtype, in the byte order of this machine.

    Raises:
      OSError: the file does not exist or cannot be read; the error has the path.
      ValueError: this is not a ``.npy`` file, it is truncated, or its array is a scalar or in
        Fortran order.
    """

    def __init__(self, path: str | os.PathLike[str]) -> None:
        self.path = existing(path, ".npy file")
        with open_file(self.path, read_ahead=4096) as file:
            try:
                self.shape, in_fortran_order, self._stored = read_npy_header(file)
            except (ValueError, EOFError) as error:
                raise ValueError(f"{self.path} cannot be read as a .npy array: {error}") from error
            self._start = file.tell()
            data_bytes = file.seek(0, os.SEEK_END) - self._start
        self.dtype = self._stored.newbyteorder("=")
        description = f"{self._stored}{list(self.shape)}"
        if (
            self.dtype.hasobject
            or not 0 < self.dtype.itemsize * math.prod(self.shape) <= data_bytes
        ):
            raise ValueError(
                f"{self.path} cannot be read as a .npy array: its header says {description}, and "
                f"{data_bytes} bytes follow."
            )
        # The two orders are the same if at most one dim is longer than 1.
        if not self.shape or (in_fortran_order and sum(size > 1 for size in self.shape) > 1):
            raise ValueError(
                f"{self.path} holds {description}{', in Fortran order' if self.shape else ''}; "
                "expected rows in C order: np.save(path, np.ascontiguousarray(array))."
            )

    def __len__(self) -> int:
        return self.shape[0]

    @property
    def row_nbytes(self) -> int:
        """Size of a row in bytes."""
        return self.dtype.itemsize * math.prod(self.shape[1:])

    def read(self, start: int, stop: int) -> npt.NDArray[Any]:
        """Reads rows ``start .. stop - 1`` into a new array.

        Raises:
          ValueError: the rows do not exist, or the file has become shorter.
        """
        if not 0 <= start <= stop <= len(self):
            raise ValueError(f"{self.path}: rows {start} .. {stop} of {len(self)}.")
        rows = np.empty((stop - start, *self.shape[1:]), self._stored)
        raw = rows.reshape(-1).view(np.uint8)
        self._read_into(memoryview(raw), self._start + start * self.row_nbytes)
        return rows.astype(self.dtype, copy=False)

    def _read_into(self, view: memoryview, offset: int) -> None:
        if isinstance(self.path, str):  # a URL in a bucket
            data = read_between(self.path, offset, offset + len(view))
            if len(data) < len(view):
                raise ValueError(f"{self.path} has become shorter since it was opened.")
            view[:] = data
            return
        with open(self.path, "rb", buffering=0) as file:
            file.seek(offset)
            while view:
                num_read = file.readinto(view)
                if not num_read:
                    raise ValueError(f"{self.path} has become shorter since it was opened.")
                view = view[num_read:]


class SharedArrays(Mapping[str, npt.NDArray[Any]]):
    """Named arrays in a folder of ``.npy`` files, memory-mapped read-only on first use.

    Processes that map the same file share its pages, so the sum of their proportional set sizes
    (PSS) contains the arrays only once. Threads share arrays anyway.

    Only the folder's name is pickled. Another process on the same host (``multiprocessing``, Ray)
    that receives this object therefore maps the same pages. Share a CSR matrix as three arrays:
    ``data``, ``indices`` and ``indptr``.

    Args:
      folder: The folder that ``share`` created.

    Raises:
      OSError: the folder does not exist.
    """

    def __init__(self, folder: str | os.PathLike[str]) -> None:
        self.folder = Path(folder)
        if not self.folder.is_dir():
            raise FileNotFoundError(f"{self.folder}: no such folder of shared arrays")
        self._names = sorted(file.stem for file in self.folder.glob("*.npy"))
        self._mapped: dict[str, npt.NDArray[Any]] = {}

    def __getitem__(self, name: str) -> npt.NDArray[Any]:
        if name not in self._mapped:
            if name not in self._names:
                raise KeyError(name)
            self._mapped[name] = map_npy(self.folder / f"{name}.npy")
        return self._mapped[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._names)

    def __len__(self) -> int:
        return len(self._names)

    def __reduce__(self) -> tuple[Any, ...]:
        return SharedArrays, (str(self.folder),)


@contextlib.contextmanager
def share(
    arrays: Mapping[str, npt.ArrayLike], folder: str | os.PathLike[str] | None = None
) -> Iterator[SharedArrays]:
    """Copies arrays to shared memory while the context is open, for use by other processes.

    Delete your own arrays afterwards, so that the host holds a single copy. The files are deleted
    at the end of the context; arrays that are mapped by then stay readable. If your data are in
    ``.npy`` files already, memory-map those instead.

    Args:
      arrays: The arrays by name.
      folder: Folder in which a new folder is created. The default is ``/dev/shm``, which is in
        memory, or the folder of temporary files if there is no ``/dev/shm``.

    Raises:
      ValueError: there are no arrays, or a name is not a valid file name.
    """
    if not arrays or any(not name or "/" in name or name.startswith(".") for name in arrays):
        raise ValueError(
            "share: expected a dict of arrays whose names are valid file names, got "
            f"{sorted(arrays)}."
        )
    memory = Path("/dev/shm")
    if folder is None and memory.is_dir() and os.access(memory, os.W_OK):
        folder = memory
    shared_folder = tempfile.mkdtemp(prefix="jdml-shared-", dir=folder)
    try:
        for name, array in arrays.items():
            np.save(Path(shared_folder) / f"{name}.npy", np.asarray(array), allow_pickle=False)
        yield SharedArrays(shared_folder)
    finally:
        shutil.rmtree(shared_folder, ignore_errors=True)
