"""Replaces the files beside an earlier export's weights, at the moment when the new ones are ready.

Only process 0 calls these functions.
"""

import contextlib
import shutil
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path

from jdml.runtime import storage
from jdml.weight_files.folder import CONFIG, INDEX, LIBRARY_STEMS, ONE_FILE, parse_weights_name
from jdml.weights.exporting.folder import find_other_variants, list_models, read_digests_of

_EARLIER = ".before-export"  # the suffix of an earlier file, until the export is complete
_NEXT_CONFIG = f"{CONFIG}.after-export"


@contextlib.contextmanager
def replacing_small_files(
    weights: Path, files: Mapping[str, bytes], stale: Collection[str]
) -> Iterator[None]:
    """Writes ``files`` and removes ``stale``, around a block that replaces ``weights``.

    All is written before the block. If that fails, or the block does without having replaced
    ``weights``, the earlier files are moved back. The folder has no ``config.json`` meanwhile, so
    that readers cannot combine the files of two exports.
    """
    folder = weights.parent
    changed = [
        x for x in files if not (folder / x).exists() or (folder / x).read_bytes() != files[x]
    ]
    if not changed and not stale:
        yield
        return
    to_write = {_NEXT_CONFIG: files[CONFIG]} if CONFIG in files else {}
    to_write |= {name: files[name] for name in changed if name != CONFIG}
    earlier = dict.fromkeys([*(files.keys() & {CONFIG}), *changed, *stale])
    version = _read_version(weights)
    moved, written = [], []
    try:
        for name in (x for x in earlier if (folder / x).exists()):
            _move(folder / name, folder / f"{name}{_EARLIER}")
            moved.append(name)
        for name, data in to_write.items():
            written.append(name)
            (folder / name).parent.mkdir(exist_ok=True)
            with storage.replacing(folder / name, "wb") as file:
                file.write(data)
        yield
    except BaseException:
        with contextlib.suppress(OSError):  # the first error is the one to report
            # Ctrl-C, or the loss of a bucket's reply, can follow a successful replacement.
            if _read_version(weights) == version:
                for name in written:
                    storage.remove_file(folder / name)
                for name in reversed(moved):
                    _move(folder / f"{name}{_EARLIER}", folder / name)
        raise
    if CONFIG in files:
        _move(folder / _NEXT_CONFIG, folder / CONFIG)
    for name in moved:
        storage.remove_file(folder / f"{name}{_EARLIER}")


def _read_version(file: Path) -> object:
    """Returns a value that changes when the file is created or replaced."""
    if url := storage.url_of(file):
        return storage.list_files(url)
    return (file.stat().st_ino, file.stat().st_mtime_ns) if file.exists() else None


def remove_leftovers(file: Path, files: Mapping[str, bytes]) -> None:
    """Removes what a killed export has left where this one writes ``file`` and ``files``."""
    folder = file.parent
    storage.remove_drafts([file, *(folder / name for name in files)])
    # Its small files may belong to other weights than the folder's, so they are not moved back.
    for leftover in storage.list_folder(folder) if folder.exists() else ():
        if leftover.name.endswith(_EARLIER) or leftover.name == _NEXT_CONFIG:
            storage.remove_file(folder / leftover.name)


def _move(source: Path, target: Path) -> None:
    if storage.scheme_of(source) is None:
        source.replace(target)  # unlike a copy, this works on a full disk
        return
    with storage.replacing(target, "wb") as file, storage.open_file(source) as original:
        shutil.copyfileobj(original, file)
    storage.remove_file(source)


def set_hiding_files_aside(file: Path, path: Path, has_small_files: bool) -> list[str]:
    """Renames the files that readers would prefer to ``file``; returns messages for the user.

    These are a stale shard index, an earlier export of another name in the folder ``path``, and in
    a whole model's folder the published weights in another precision.
    """
    own = parse_weights_name(file.name)
    if own is None or own.stem not in LIBRARY_STEMS:
        return []
    # Adapters may lie beside their base model.
    replaces_model = path != file and own.stem != "adapter_model"
    variants = find_other_variants(file) if has_small_files else []
    outdated = [name for name in variants if read_digests_of(file.parent / name) is None]
    if replaces_model:
        outdated += {ONE_FILE, INDEX} - {file.name}
    messages = []
    for name, other in list_models(file.parent).items():
        is_own_index = other == own._replace(is_index=True)
        if is_own_index or name in outdated:
            _move(file.parent / name, file.parent / f"{name}.old")
            message = f"{file.parent / name} would hide the export, and is now {name}.old"
            messages.append(message + ("; its shards are unchanged" if other.is_index else ""))
    return messages
