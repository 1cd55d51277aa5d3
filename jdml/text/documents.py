"""Reads documents and conversations from text files, tables, folders and data sets, as a stream.

A source yields rows: those of a data set, or of the files that ``folders`` lists and
``table_files`` parses. ``forms`` converts each row to a document.
"""

import dataclasses
import functools
import hashlib
import itertools
import json
import os
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from jdml._checks import abridged
from jdml.runtime.data_files import without_compression
from jdml.runtime.extras import import_optional
from jdml.runtime.printable import printable
from jdml.runtime.storage import as_path
from jdml.text.contents import Document, LongText
from jdml.text.folders import SUFFIXES, File, by_split, has_training_name, list_files, usual_name
from jdml.text.forms import FormatDetector
from jdml.text.summary import Summary
from jdml.text.table_files import TableFile
from jdml.text.tables import without_nulls

# owner/name, with an optional @revision.
_HUB_NAME = re.compile(r"(\w[\w.-]*)/(\w[\w.-]*)(?:@([^\s@]+))?", re.ASCII)


def read_documents(
    source: str | os.PathLike[str] | Iterable[Any],
    *,
    column: str | None = None,
    encoding: str | None = None,
    columns: Mapping[str, str] | None = None,
    split: str | None = None,
    subset: str | None = None,
) -> Documents:
    """Documents from a file, a folder, a data set of Hugging Face's hub, or rows.

    Files ``.jsonl``, ``.json``, ``.csv``, ``.tsv``, ``.xlsx``, ``.parquet`` and ``.arrow`` are
    tables, with one document in each row, and so is a ``.txt`` file with known columns. Any other
    text file is one document. Files may be compressed. A folder is read recursively, sorted by
    path, without its test and validation files. In a folder of texts, ``split`` must confirm those,
    unless other paths contain the word "train".

    The names of a row's columns, in any letter case, determine its form. The first match is used:

    - a conversation in ``messages``, in the form of OpenAI, ShareGPT, Anthropic or Bedrock;
    - a question and its answer in ``prompt`` and ``completion`` (texts, or lists of messages),
      ``instruction`` (with ``input``) and ``output``, or ``question`` and ``answer``;
    - a text in ``text`` or ``content``;
    - the preferred answer in ``chosen``;
    - token ids in ``input_ids``;
    - Gemini's ``contents``, or a pair such as ``human`` and ``assistant``.

    ``system``, ``context``, ``history`` and ``tools`` become part of the prompt. Answers, or parts
    of them, that a field such as ``weight`` or ``label`` marks as unwanted are not learned.
    Whatever is not used is counted in the result's ``summary``, and named in one ``DataWarning`` at
    the end if that may be a surprise.

    Other tools' names work too:

    - ``functions`` and ``toolConfig`` for ``tools``, and ``function_call`` for ``tool_calls``;
    - the roles ``function_call`` and ``tool_call`` for calls, and ``function``, ``tool_response``,
      ``observation`` and ``ipython`` for their results;
    - ``loss_weight``, ``train``, ``training``, ``loss``, ``loss_scale`` and ``masked`` as marks of
      an answer, and ``train_detail`` or ``training_detail`` for ranges of it;
    - ``kto_tag``, or the ``labels`` of steps, as marks of a row.

    A row may have at most 33,554,432 characters, 10,000 messages and 64 levels of nesting.
    Quotation marks in a ``.tsv`` file are text, unless all of them follow CSV's rules. A question
    and an answer that are strings are parsed as JSON only if both hold lists of messages; in a CSV
    file it is enough that the question does.

    Examples:
      >>> from jdml.text import read_documents
      >>> rows = [{"question": "2 + 2?", "answer": "4"}]  # or a path, "chats.jsonl"
      >>> (document,) = read_documents(rows)
      >>> document.content
      [{'role': 'user', 'content': '2 + 2?'}, {'role': 'assistant', 'content': '4'}]

    Args:
      source: Path on a disk or in a bucket (``gs://…``, ``s3://…``); ``owner/name`` or
        ``owner/name@revision`` of a data set; or an iterable of rows or texts.
      column: Name of the column with the text or the conversation, if it is none of the above.
      encoding: Encoding of files that are not UTF-8, such as ``"cp1252"`` or ``"utf-16"``.
      columns: Known names and the columns that they stand for, such as ``{"prompt": "problem",
        "completion": "solution"}``.
      split: The part of a folder or data set, by default ``"train"``. ``"all"`` reads every
        split.
      subset: The configuration of a data set that has several.

    Raises:
      OSError: the path does not exist or cannot be read. The error has the path.
      ValueError: a file is damaged or not text, or a row has no known column, or is too long or too
        deeply nested. The message names the file and the line or row.
    """
    return Documents(source, column, encoding, columns, split, subset)


@dataclasses.dataclass(eq=False)
class Documents(Iterator[Document]):
    """An iterator over the documents of a source; ``read_documents`` returns one.

    Attributes:
      trusts_names: Whether a word such as "test" in a text's path holds it out without a ``split``.
      suffixes: If not empty, only a folder's files with these suffixes are read.
      summary: What has been skipped or not used so far.
    """

    source: Any = dataclasses.field(repr=False)
    column: str | None = None
    encoding: str | None = None
    columns: Mapping[str, str] | None = None
    split: str | None = None
    subset: str | None = None
    trusts_names: bool = False
    suffixes: Sequence[str] = ()

    def __post_init__(self) -> None:
        self.summary = Summary()
        self._forms = FormatDetector(self.column, self.columns, self.summary)
        self._has_ended = False

    @property
    def name(self) -> str:
        """The name of the source in messages."""
        return printable(_name_of(self.source) + (f" ({self.split})" if self.split else ""))

    @property
    def splits(self) -> tuple[str, ...]:
        """The splits that the source has."""
        return self._source.splits

    @property
    def parts(self) -> list[str]:
        """The absolute paths of the files to read, or the name of a data set and its split."""
        return self._source.parts

    def __next__(self) -> Document:
        document = next(self.stream, None)
        if document is None:
            if not self._has_ended:
                self._has_ended = True
                self.summary.warn(self.name)
            raise StopIteration
        if isinstance(document.content, LongText):
            return document._replace(content="".join(document.content))
        return document

    @functools.cached_property
    def stream(self) -> Iterator[Document]:
        """The remaining documents, with long text files as ``LongText``, and without a warning."""
        for document in self.read_lazily():
            if not isinstance(document.content, LongText):
                yield document
                continue
            # Peek at two blocks of text: a file with only one becomes a plain string.
            blocks = list(itertools.islice(document.content, 2))
            if blocks:
                yield document._replace(content=blocks[0]) if len(blocks) == 1 else document
            else:
                self.summary.note("files that are empty, skipped", document.where, expected=True)

    def close(self) -> None:
        """Closes the file that is being read."""
        self.stream.close()  # type: ignore[attr-defined]

    def stamp(self) -> Any:
        """Returns JSON values that identify the documents without reading them, for a cache key."""
        options = [self.column, self.encoding, dict(self.columns or {}), self.split, self.subset]
        return [self._source.stamp(), *options]

    @functools.cached_property
    def _source(self) -> FileSource | RowSource:
        """The opened source: a Hub dataset, plain files, a saved dataset, or in-memory rows."""
        rows, name = self.source, _name_of(self.source)
        if isinstance(rows, (str, os.PathLike)):
            if _is_hub_name(name):
                return RowSource(name, _from_hub(name, self.subset), self.split, self.summary)
            files = [x for x in list_files(rows, self.summary) if x.has_suffix(self.suffixes)]
            names = {file.name for file in files}
            # The files by which ``datasets`` marks a folder of its ``save_to_disk``.
            if not ("dataset_dict.json" in names or {"state.json", "dataset_info.json"} <= names):
                return FileSource(
                    name, files, self.split, self.subset, self.summary, self.trusts_names
                )
            rows = _from_disk(os.path.expanduser(name))
        elif isinstance(rows, Mapping) and self.split is None:
            raise ValueError(
                f"the dataset has several splits, {', '.join(map(str, rows))}; give one of them, "
                f"such as dataset[{next(iter(rows), 'train')!r}]."
            )
        if (subset := self.subset) is not None:
            raise ValueError(f"{name} has no subsets; leave out the subset (--subset {subset}).")
        return RowSource(name, rows, self.split, self.summary)

    def read_lazily(self) -> Iterator[Document]:
        """Yields all documents, with each text file as an unread ``LongText``."""
        if self.encoding is not None and isinstance(self._source, RowSource):
            self.summary.note(f"sources that are decoded already, not as {self.encoding}")
        for where, row in self._source.rows(self.encoding, self._forms):
            if not isinstance(row, LongText):
                if (content := self._forms.content(row, where)) is not None:
                    yield Document(content, where)
                continue
            if self.column is not None or self.columns:
                self.summary.note("files of text, which have no columns", where)
            yield Document(row, where)


class FileSource:
    """The files of one split of a folder, or a single file."""

    def __init__(
        self,
        name: str,
        files: list[File],
        split: str | None,
        subset: str | None,
        summary: Summary,
        trusts_names: bool,
    ) -> None:
        splits = by_split(files, subset, summary)
        if not splits:
            others = f"; it has {', '.join(file.name for file in files[:3])}" if files else ""
            raise ValueError(
                f"no text in {name}: looked for files ending in {' '.join(SUFFIXES)}{others}."
            )
        self.splits = tuple(splits)
        all_files = {file for split_files in splits.values() for file in split_files}
        chosen = all_files if split == "all" else set(_select_split(splits, split, name))
        self._files = [file for file in files if file in chosen]
        self.parts = [x.path if "://" in x.path else os.path.realpath(x.path) for x in self._files]
        if split not in (None, "train"):
            return
        held_out = []
        for other, split_files in splits.items():
            for file in split_files:
                if file not in chosen:
                    summary.note(
                        f"files of the split {other}, not trained on", file.name, expected=True
                    )
                    held_out.append(file)
        # The path of a text may contain "test" by chance, unless others contain "train".
        uncertain = [file.name for file in held_out if not file.is_table]
        is_marked = any(map(has_training_name, chosen))
        if uncertain and split is None and not is_marked and not trusts_names:
            raise ValueError(
                f"{name}: the names of {printable(abridged(uncertain, 3))} suggest test or "
                "validation data, perhaps by chance. Read them with split='all' (--split all), or "
                "leave them out with split='train'."
            )

    def stamp(self) -> Any:
        """Returns the paths, sizes and versions, which identify the data without reading it."""
        return [self.parts, [(file.size, file.version) for file in self._files]]

    def rows(self, encoding: str | None, forms: FormatDetector) -> Iterator[tuple[str, Any]]:
        """Yields ``(location for messages, row)``; a text file is one ``LongText``."""
        num_texts = sum(bool(file.name) and not file.is_table for file in self._files)
        is_among_texts = num_texts > len(self._files) / 2
        for file in self._files:
            name = printable(file.path)
            if rows := TableFile(file.path, encoding, forms, is_among_texts).rows():
                for place, row in rows:
                    yield f"{name}, {place}", row
            else:
                yield name, LongText(file.path, encoding, is_in_folder=bool(file.name))


class RowSource:
    """The rows of a dataset, or of any iterable."""

    def __init__(self, name: str, rows: Any, split: str | None, summary: Summary) -> None:
        self.splits: tuple[str, ...] = ("train",)
        splits = {"train": rows}
        if isinstance(rows, Mapping):  # a DatasetDict
            splits = {str(split_name): part for split_name, part in rows.items()}
            self.splits = tuple(map(usual_name, splits))
        chosen = (
            splits if split == "all" else {split or "train": _select_split(splits, split, name)}
        )
        self._name, self._parts = name, list(chosen.values())
        self.parts = [f"{name} ({usual_name(split_name)})" for split_name in chosen]
        for other, part in splits.items():
            if part is not self._parts[0] and split in (None, "train"):
                summary.note("other splits, not trained on", other, expected=True)

    def stamp(self) -> Any:
        """Returns a hash of the dataset's fingerprint, or of the rows if it has none."""
        digest = hashlib.blake2b(digest_size=16)
        for rows in self._parts:
            stamp = getattr(rows, "_fingerprint", None)
            if stamp is None and not isinstance(rows, Sequence):
                raise ValueError(
                    f"{self._name} is a {type(rows).__name__}, whose changes a resumed run cannot "
                    "detect; pass files, a Dataset or a list, or use encode_documents."
                )
            for row in rows if stamp is None else [stamp]:
                digest.update(json.dumps(row, default=repr).encode())
        return digest.hexdigest()

    def rows(self, encoding: str | None, forms: FormatDetector) -> Iterator[tuple[str, Any]]:
        """Yields ``(location for messages, row)``."""
        is_arrow = hasattr(self._parts[0], "features")
        # A dataset may remember a format, such as NumPy's, in which a list is an array.
        parts = [x.with_format(None) if _has_array_format(x) else x for x in self._parts]
        for number, row in enumerate(itertools.chain(*parts), 1):
            place, row = row if isinstance(row, tuple) else (f"row {number}", row)
            yield f"{self._name}, {place}", without_nulls(row) if is_arrow else row


def _name_of(source: Any) -> str:
    return str(as_path(source)) if isinstance(source, (str, os.PathLike)) else "the dataset"


def _select_split[T](splits: Mapping[str, T], split: str | None, name: str) -> T:
    """Returns the split with this name or else a synonym, such as "dev" for "validation"."""
    wanted = split or "train"
    for candidate in (wanted, *(x for x in splits if usual_name(x) == usual_name(wanted))):
        if candidate in splits:
            return splits[candidate]
    raise ValueError(
        f"{name} has no split {wanted!r}, only {', '.join(splits)}; name the one to read (--split)."
    )


def _has_array_format(rows: Any) -> bool:
    row_format = getattr(rows, "format", None)
    return isinstance(row_format, dict) and row_format.get("type") not in (None, "custom")


def _is_hub_name(name: str) -> bool:
    """Whether ``owner/name`` means a dataset, and not a mistyped path."""
    match = _HUB_NAME.fullmatch(name)
    if match is None or Path(match[1]).exists():
        return False
    return without_compression(match[2]).suffix.lower() not in SUFFIXES


@functools.lru_cache(maxsize=4)  # training and validation must come from the same commit
def _from_hub(name: str, subset: str | None) -> Any:
    datasets = import_optional(
        "datasets", f"{name}: there is no such folder here, and downloading a dataset"
    )
    path, _, revision = name.partition("@")
    try:
        return datasets.load_dataset(path, subset, revision=revision or None)
    except Exception as error:  # the type depends on the package's HTTP client
        reason = " ".join(str(error.__cause__ or error).split())[:400]
        kind = ValueError if isinstance(error, ValueError) else OSError
        raise kind(
            f"{name}: there is no such file or folder here, and the hub did not return a dataset "
            f"of this name ({reason})"
        ) from None


def _from_disk(folder: str) -> Any:
    datasets = import_optional("datasets", f"reading {folder}")
    try:
        return datasets.load_from_disk(folder)
    except Exception as error:  # the package and Arrow raise many types
        raise ValueError(f"{folder}: not a complete dataset of save_to_disk ({error}).") from None
