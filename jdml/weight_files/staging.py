"""Replaces the files of an earlier export, once the new ones are complete.

New files are written to a hidden folder inside the destination, and then moved. The file that
describes the export (``config.json``) is set aside first and moved last, so that a mixture of old
and new weights can never be loaded. If a move fails, the earlier moves are undone.
"""

import contextlib
import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np
from etils import epath

from jdml.runtime import bounded_json
from jdml.runtime.storage import as_epath
from jdml.sharding import barrier
from jdml.weight_files import safetensors
from jdml.weight_files.folder import parse_json
from jdml.weight_files.progress import with_progress_bar

PARTIAL = ".jdml-partial"
_EARLIER = ".earlier"  # its subfolder for the files that are being replaced


class Tensor(NamedTuple):
    """A tensor whose value is only fetched when it is written.

    If ``is_gathered``, all processes must call ``fetch``; otherwise only process 0 has the tensor.
    """

    shape: tuple[int, ...]
    dtype: Any
    fetch: Callable[[], np.ndarray]
    is_gathered: bool = True

    @property
    def nbytes(self) -> int:
        """The tensor's size in the file."""
        return math.prod(self.shape) * np.dtype(self.dtype).itemsize


class Contents(NamedTuple):
    """The new files of a folder.

    Attributes:
      folder: the destination.
      description: the name of the small file that is moved last.
      small: name → content of the small files.
      weights: name → tensors of each ``.safetensors`` file.
      metadata: strings for the header of these files.
      earlier: files of the earlier export; those that the new one does not have are removed.
    """

    folder: epath.Path
    description: str
    small: Mapping[str, bytes]
    weights: Mapping[str, Mapping[str, Tensor]] = {}
    metadata: Mapping[str, str] = {}
    earlier: Iterable[str] = ()


def destination(path: Any, caller: str, description: str, field: str) -> epath.Path:
    """The folder of an export, after checking that it may be written to.

    Args:
      path: the folder, on a disk or in a bucket.
      caller: the function, for error messages.
      description: the JSON file that describes an export.
      field: a field that every such file has.

    Raises:
      ValueError: ``path`` is a file, or holds another kind of file named ``description``.
    """
    folder = as_epath(path)
    if folder.exists() and not folder.is_dir():
        raise ValueError(f"{caller}: {folder} is a file; expected the path of a folder")
    file = folder / description
    if file.exists() and field not in parse_json(bounded_json.read_bytes(file)):
        raise ValueError(
            f"{caller}: {file} has no {field}, so it is not part of an earlier export and is not "
            "replaced; move it, or choose another folder"
        )
    return folder


def write_folders(*folders: Contents, before_moving: Callable[[], object] = lambda: None) -> None:
    """Writes all new files, and then moves them into place.

    An error leaves a folder's earlier files intact. Call it on every process. Only the
    first one writes and calls ``before_moving``; all return when the files are in place, however
    long that takes.
    """
    is_first = jax.process_index() == 0
    with contextlib.ExitStack() as stack:
        for contents in folders:
            partial = stack.enter_context(_moved_at_exit(contents)) if is_first else None
            barrier("export/begun", timeout=None)
            _write(contents, partial)
        if is_first:
            before_moving()
    barrier("export/moved", timeout=None)


def _write(contents: Contents, partial: epath.Path | None) -> None:
    """Writes the files to the staging folder ``partial``; with None, only joins the gathers."""
    for file, unordered in contents.weights.items():
        tensors = safetensors.in_aligned_order(unordered)
        shapes = {name: x.shape for name, x in tensors.items()}
        dtypes = {name: x.dtype for name, x in tensors.items()}
        values = (x.fetch() for x in with_progress_bar(tensors.values(), f"saving {file}"))
        # All processes must call this from the same line. Compiled programs contain the location of
        # their call, and on CPU a collective deadlocks if the programs differ.
        safetensors.write(partial and partial / file, shapes, dtypes, values, contents.metadata)
        if any(x.is_gathered for x in tensors.values()):
            barrier("export/file", timeout=None)  # an upload may outlast a collective's time limit
    if partial is not None:
        for name, data in contents.small.items():
            (partial / name).parent.mkdir(exist_ok=True)
            (partial / name).write_bytes(data)


@contextlib.contextmanager
def _moved_at_exit(contents: Contents) -> Iterator[epath.Path]:
    """Yields a staging folder, and moves its files into place if the block succeeds."""
    folder = contents.folder
    partial = folder / PARTIAL
    partial.rmtree(missing_ok=True)  # left over from an export that was killed
    partial.mkdir(parents=True, exist_ok=True)
    try:
        yield partial
    except BaseException:
        partial.rmtree(missing_ok=True)
        raise
    names = {*contents.weights, *contents.small}
    _move_into_place(partial, folder, sorted(names, key=lambda x: x == contents.description))
    for name in set(contents.earlier) - names:
        (folder / name).unlink(missing_ok=True)
    partial.rmtree(missing_ok=True)


def _move_into_place(partial: epath.Path, folder: epath.Path, names: Sequence[str]) -> None:
    """Sets the earlier files aside in reverse order, and moves the new ones; or does neither."""
    moves = [(partial / name, folder / name) for name in names]
    if len(names) > 1:  # one file is replaced in one action
        earlier = [name for name in reversed(names) if (folder / name).exists()]
        moves = [(folder / name, partial / _EARLIER / name) for name in earlier] + moves
    done = []
    try:
        for source, target in moves:
            target.parent.mkdir(parents=True, exist_ok=True)
            source.replace(target)
            done.append((source, target))
    except BaseException:
        with contextlib.suppress(OSError):  # the first error is the one to report
            for source, target in reversed(done):
                target.replace(source)
            partial.rmtree(missing_ok=True)
        raise


def check_finite(name: str, values: np.ndarray) -> np.ndarray:
    """Returns the values of a tensor that is being saved; raises ``ValueError`` unless finite."""
    if not np.isfinite(values).all():
        raise ValueError(
            f"{name} is not finite, so nothing was saved. Restore an earlier checkpoint."
        )
    return values
