"""Lists the files of a data set, on a disk or in a bucket, and selects those of one split."""

import errno
import fnmatch
import os
import re
from collections.abc import Iterator, Sequence
from pathlib import Path, PurePosixPath
from typing import Any, NamedTuple

import yaml

from jdml.runtime import storage
from jdml.runtime.data_files import without_compression
from jdml.runtime.decoding import text_blocks
from jdml.runtime.yaml_limits import compose_within_limits
from jdml.text.summary import Summary
from jdml.text.tables import TABLES, as_list

SPLITS = {
    "test": ("test", "testing", "eval", "evaluation"),
    "validation": ("validation", "valid", "dev", "val"),
}
"""The words that mark a split in a path; they are those of the package ``datasets``."""

SUFFIXES = (".txt", ".md", ".rst", ".tex", ".html", ".py", ".c", ".h", ".cc", *TABLES)
"""The suffixes of files that are data, whatever else their folder has."""

_METADATA = ("dataset_info.json", "dataset_infos.json", "dataset_dict.json", "state.json")


class File(NamedTuple):
    """A file's path or URL, its path in the folder, and a size and version to detect changes."""

    path: str
    name: str
    size: int
    version: str

    @property
    def is_table(self) -> bool:
        return _suffix(self.name) in TABLES

    def has_suffix(self, suffixes: Sequence[str]) -> bool:
        """Whether a filter of suffixes keeps the file. An empty one keeps all."""
        wanted = [suffix.removeprefix(".") for suffix in suffixes]
        return not (wanted and self.name) or _suffix(self.name)[1:] in wanted


def list_files(source: str | os.PathLike[str], summary: Summary) -> list[File]:
    """Lists a folder's non-hidden files, sorted by path. A single file gets the name ``""``.

    Raises:
      OSError: the path does not exist or cannot be read.
    """
    url = storage.url_of(source)
    root = url or os.fspath(Path(source).expanduser())
    stats_by_name = storage.list_files(url) if url else dict(_walk_local_files(Path(root), summary))
    if not stats_by_name and (url or not os.path.exists(root)):
        raise FileNotFoundError(
            errno.ENOENT, "no such text file or folder; give the path of one that exists", root
        )
    files = []
    for name in sorted(stats_by_name, key=lambda name: name.split("/")):
        if any(part.startswith(".") for part in name.split("/")):
            summary.note("files and folders that are hidden, skipped", name, expected=True)
        else:
            files.append(
                File(f"{root.rstrip('/')}/{name}" if name else root, name, *stats_by_name[name])
            )
    return files


def by_split(files: list[File], subset: str | None, summary: Summary) -> dict[str, list[File]]:
    """Groups the data files by split, according to the dataset card (README.md) or their paths."""
    files = _without_exported_workbooks(files, summary)
    has_tables = any(file.is_table for file in files)
    patterns = _card_patterns(files, subset) if has_tables or subset else None
    splits: dict[str, list[File]] = {}
    for file in files:
        base = PurePosixPath(file.name).name
        is_card = has_tables and not file.is_table and base.upper().startswith("README.")
        if not file.name:
            splits["train"] = [file]
        elif is_card or base in _METADATA:
            summary.note("files that describe the data, skipped", file.name, expected=True)
        elif not _is_data(file, has_tables, summary):
            summary.note("files with an unknown suffix, skipped", file.name)
        elif split := _find_split(file.name, patterns):
            splits.setdefault(split, []).append(file)
        else:
            what = "files outside the subset that README.md describes, skipped"
            summary.note(what, file.name, expected=subset is not None)
    return splits


def usual_name(split: str) -> str:
    """Returns the canonical name of a split, such as ``"validation"`` for ``"dev"``."""
    return next((name for name, words in SPLITS.items() if split in words), split)


def has_training_name(file: File) -> bool:
    """Checks whether a word in the path, as in ``wiki.train.txt``, marks the file for training."""
    return not {"train", "training"}.isdisjoint(_split_words(file.name))


def _without_exported_workbooks(files: list[File], summary: Summary) -> list[File]:
    """Leaves out a workbook that has an export of the same name, whose rows would count twice."""
    workbooks = [file for file in files if _suffix(file.name) == ".xlsx"]
    others = [file for file in files if _suffix(file.name) in set(SUFFIXES) - {".xlsx"}]
    stems = {_stem(file.name) for file in others}
    exported = {file for file in workbooks if _stem(file.name) in stems}
    for file in workbooks:
        if file in exported:
            summary.note("files of Excel beside their export, skipped", file.name)
        elif others:
            summary.note_new_rule(6)
    return [file for file in files if file not in exported]


def _is_data(file: File, has_tables: bool, summary: Summary) -> bool:
    """Checks for a known suffix or, in a folder of texts, for any other file that is text."""
    if _suffix(file.name) in SUFFIXES:
        return True
    if has_tables:
        return False
    try:
        is_text = "\0" not in next(text_blocks(file.path), "")
    except ValueError, FileNotFoundError:  # The latter is a link to nothing.
        return False
    if is_text:
        summary.note_new_rule(6)
    return is_text


def _walk_local_files(root: Path, summary: Summary) -> Iterator[tuple[str, tuple[int, str]]]:
    """Yields ``(relative path, (size, version))``. Hidden folders are listed, but not entered."""

    def fail(error: OSError) -> None:
        raise OSError(error.errno, f"cannot list this folder: {error.strerror}", error.filename)

    def size_and_version(path: Path) -> tuple[int, str]:
        stat = path.stat() if path.exists() else path.lstat()
        return stat.st_size, str(stat.st_mtime_ns)

    if not root.is_dir():
        yield from [("", size_and_version(root))] if root.exists() else []
        return
    entered = {os.path.realpath(root)}
    for folder, folders, names in os.walk(root, onerror=fail, followlinks=True):
        hidden = [name for name in folders if name.startswith(".")]
        folders[:] = sorted(set(folders) - set(hidden))
        for link in [name for name in folders if Path(folder, name).is_symlink()]:
            target = Path(folder, link).resolve()
            # A link to a folder that is read anyway would repeat its files, perhaps endlessly.
            if any(target.is_relative_to(x) or Path(x).is_relative_to(target) for x in entered):
                folders.remove(link)
                name = Path(folder, link).relative_to(root).as_posix()
                summary.note("files that are links into or around the folder, skipped", name)
            else:
                entered.add(os.fspath(target))
                summary.note_new_rule(6)
        for name in (*names, *hidden):
            path = Path(folder, name)
            yield path.relative_to(root).as_posix(), size_and_version(path)


def _find_split(name: str, patterns: list[tuple[str, str]] | None) -> str | None:
    """Returns a file's split by the card's ``patterns``, or without them by the words in its path.

    Returns None if no pattern matches. If several match, any other split wins over "train".
    """
    if patterns is not None:
        named = [split for split, pattern in patterns if fnmatch.fnmatchcase(name, pattern)]
        return min(map(usual_name, named), key=lambda split: split == "train", default=None)
    words = _split_words(name)
    return next((split for split, own in SPLITS.items() if set(own) & words), "train")


def _split_words(name: str) -> set[str]:
    return set(re.split(r"[-._ 0-9/]+", name.lower()))


def _card_patterns(files: list[File], subset: str | None) -> list[tuple[str, str]] | None:
    """``(split, pattern of its files)``, if the card of a cloned data set lists them."""
    card = next((file.path for file in files if file.name == "README.md"), None)
    # The card's YAML header is between two "---" lines at its start.
    header = card and re.match(r"---\s*\n(.*?)\n---", "".join(text_blocks(card, "latin-1")), re.S)
    configs: list[dict[str, Any]] = []
    if header and "data_files" in header[1]:
        try:
            compose_within_limits(header[1])
            configs = [dict(config) for config in yaml.safe_load(header[1]).get("configs", ())]
        except (yaml.YAMLError, AttributeError, TypeError, ValueError) as error:
            reason = " ".join(str(error).split())
            raise ValueError(f"{card}: its header cannot be read as YAML ({reason}).") from None
    names = [config.get("config_name") for config in configs]
    if subset is not None and subset not in names:
        listed = ", ".join(map(str, names)) or "none"
        raise ValueError(
            f"there is no subset {subset!r}; a README.md in the folder lists {listed} (--subset)."
        )
    patterns = []
    for config in configs:
        if subset not in (None, config.get("config_name")):
            continue
        for entry in as_list(config.get("data_files", [])):
            entry = entry if isinstance(entry, dict) else {"path": entry}
            for path in as_list(entry.get("path", [])):
                pattern = str(path).removeprefix("./").replace("**/", "*")
                patterns.append((str(entry.get("split", "train")), pattern))
    return patterns or None


def _suffix(name: str) -> str:
    return without_compression(name).suffix.lower() if name else ""


def _stem(name: str) -> str:
    return str(without_compression(name).with_suffix(""))
