"""Writes the files of an export, and replaces the earlier ones once all are complete.

New files are written to a hidden folder inside the destination, and then moved. The file that
describes the export (``config.json``) is set aside first and moved last, so that a mixture of old
and new weights can never be loaded. If a move fails, the earlier moves are undone.
"""

import contextlib
import itertools
from collections.abc import Callable, Collection, Mapping
from typing import Any, NamedTuple

import jax
import numpy as np
from etils import epath

from jdml.runtime import bounded_json
from jdml.runtime.messages import run_on_rank0
from jdml.runtime.storage import as_epath, as_path, remove_drafts
from jdml.weight_files.folder import WeightsName, as_json, parse_json
from jdml.weight_files.write_arrays import Tensor, write_safetensors

_PARTIAL = ".jdml-partial"  # the folder for the new files
_EARLIER = ".jdml-earlier"  # the folder for the files that are being replaced


class Contents(NamedTuple):
    """The new files of a folder. The other processes need only the tensors that they help gather.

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
    earlier: Collection[str] = ()

    @property
    def is_staged(self) -> bool:
        """Whether more than a file of weights changes, which is replaced in one action."""
        return bool(self.small) or len({*self.weights, *self.earlier}) > 1


def split_into_files(
    tensors: Mapping[str, Tensor], name: WeightsName, max_file_bytes: float
) -> tuple[dict[str, dict[str, Tensor]], dict[str, bytes]]:
    """Groups tensors in order into files, as ``transformers`` does. No tensor is split.

    Returns:
      The tensors of each file, and the name and content of the index if there are several files.
    """
    groups: list[dict[str, Tensor]] = [{}]
    size = 0
    for key, tensor in tensors.items():
        if groups[-1] and size + tensor.nbytes > max_file_bytes:
            groups.append({})
            size = 0
        groups[-1][key] = tensor
        size += tensor.nbytes
    if len(groups) == 1:
        return {name.single_file: groups[0]}, {}
    prefix = name.single_file.removesuffix(".safetensors")
    files = {f"{prefix}-{n:05}-of-{len(groups):05}.safetensors": x for n, x in enumerate(groups, 1)}
    index = {
        "metadata": {"total_size": sum(tensor.nbytes for tensor in tensors.values())},
        "weight_map": {key: file for file, group in files.items() for key in group},
    }
    return files, {name.index_file: as_json(index)}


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

    def commit() -> None:
        before_moving()
        for contents in staged:
            _move_into_place(contents)

    staged = [contents for contents in folders if contents.is_staged]
    try:
        for contents in folders:
            _write(contents)
        run_on_rank0(commit)
    finally:
        for contents in staged if jax.process_index() == 0 else ():
            with contextlib.suppress(OSError):  # the first error is the one to report
                (contents.folder / _PARTIAL).rmtree(missing_ok=True)


def _write(contents: Contents) -> None:
    """Writes the files to the hidden folder, or a single file of weights to its place."""
    folder = contents.folder / _PARTIAL if contents.is_staged else contents.folder

    def prepare() -> list[str]:
        if contents.is_staged:
            folder.rmtree(missing_ok=True)  # left over from an export that was killed
        remove_drafts([as_path(folder / name) for name in contents.weights])
        for name, data in contents.small.items():
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            (folder / name).write_bytes(data)
        return list(contents.weights)

    files = run_on_rank0(prepare)
    # Process 0 may have further files, with tensors that it copies.
    groups = itertools.chain(contents.weights.values(), itertools.repeat({}))
    metadata = {"format": "pt", **contents.metadata}  # transformers 4 rejects a file without one
    for file, tensors in zip(files, groups, strict=False):
        write_safetensors(as_path(folder / file), tensors, metadata)


def _move_into_place(contents: Contents) -> None:
    """Sets the earlier files aside in reverse order, and moves the new ones; or does neither."""
    folder = contents.folder
    names = sorted([*contents.weights, *contents.small], key=lambda x: x == contents.description)
    earlier = dict.fromkeys([*reversed(names), *contents.earlier])
    moves = [(folder / x, folder / _EARLIER / x) for x in earlier if (folder / x).exists()]
    moves += [(folder / _PARTIAL / name, folder / name) for name in names]
    begun = []
    try:
        for source, target in moves:
            target.parent.mkdir(parents=True, exist_ok=True)
            begun.append((source, target))
            source.replace(target)
    except BaseException:
        with contextlib.suppress(OSError):  # the first error is the one to report
            for source, target in reversed(begun):
                # Ctrl-C, or the loss of a bucket's reply, can follow a successful move.
                if not source.exists():
                    target.replace(source)
            (folder / _EARLIER).rmtree(missing_ok=True)
        raise
    (folder / _EARLIER).rmtree(missing_ok=True)


def check_finite(name: str, values: np.ndarray) -> np.ndarray:
    """Returns the values of a tensor that is being saved; raises ``ValueError`` unless finite."""
    if not np.isfinite(values).all():
        raise ValueError(
            f"{name} is not finite, so nothing was saved. Restore an earlier checkpoint."
        )
    return values
