"""The tokenizer, and the documents for training and for validation, according to the options."""

import contextlib
import dataclasses
import datetime
import math
import warnings
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import jax

from jdml.models import TransformerConfig, load_tokenizer
from jdml.models.pretrained import Tokenizer
from jdml.recipes.docstrings import docstring_conversations
from jdml.recipes.options import Count, Folder, NameOrPath, Options, Positive, Share
from jdml.runtime.extras import require
from jdml.runtime.hosts import barrier
from jdml.runtime.storage import refresh, replace_text
from jdml.train.data import (
    DataWarning,
    Documents,
    LongDocuments,
    PackedBatches,
    PreparedDocuments,
    describe_documents,
    prepare_documents,
    read_documents,
)
from jdml.train.data.folders import usual_name
from jdml.train.data.tokenizing import CONVERSATIONS

HOLDOUT = 0.05
LIBRARY = "functions of Python's standard library"

_LONGEST_PREPARATION = 7 * 24 * 3600  # seconds
_ROWS_TO_COUNT = 1024


@dataclasses.dataclass(frozen=True, kw_only=True)
class TextOptions(Options):
    """The model and the text."""

    out: Folder = dataclasses.field(default=Path("runs/fine_tune"), kw_only=False)
    """Folder of the run, on a disk or in a bucket."""
    model: NameOrPath = "HuggingFaceTB/SmolLM2-135M-Instruct"
    """Name on Hugging Face's hub (owner/name, owner/name@revision); or a folder in its format, on a
    disk or in a bucket; or a .gguf file."""
    data: tuple[Path, ...] = ()
    """Text, tables of documents or conversations (.jsonl, .csv, .parquet), folders of them, or
    data sets on Hugging Face's hub (owner/name); default: functions of Python's standard library
    with their docstrings."""
    mix: tuple[Positive, ...] | None = None
    """Relative frequency of the documents of each --data; by default equal."""
    validation: tuple[Path, ...] = ()
    """Files, folders or data sets for validation, instead of --holdout."""
    holdout: Share = HOLDOUT
    """Fraction of the documents, at the end, to use for validation. By default, a folder or data
    set with a validation split uses that instead."""
    seq_len: Count = 256
    """Context window: tokens of a row, which may contain several documents."""
    long: LongDocuments = "refuse"
    """Documents longer than --seq-len: refuse (an error), split, cut (truncate), or drop them."""
    column: str | None = None
    """Column of a table with the text or the conversation; common names are found automatically."""
    columns: tuple[str, ...] = ()
    """Known names and your columns for them, such as prompt=problem completion=solution."""
    template: Path | None = None
    """File with a chat template instead of the model's; it is saved with the model. none joins
    prompt and completion without a template."""
    split: str | None = None
    """Split of each --data to train on; by default train. all includes test and validation."""
    subset: str | None = None
    """Configuration of a data set that has several."""
    data_encoding: str | None = None
    """Encoding of text that is not UTF-8 and has no byte-order mark, such as cp1252."""
    prepared: Folder | None = None
    """Folder for the tokenised text, which runs can share; by default prepared/ in --out."""

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.mix and len(self.mix) != len(self.data):
            raise ValueError(
                f"--mix has {len(self.mix)} numbers, but --data has {len(self.data)} paths; give "
                "one number for each path."
            )
        if self.validation and self.holdout != HOLDOUT:
            raise ValueError("--validation replaces --holdout; give one of them.")
        self.column_names()

    def column_names(self) -> dict[str, str]:
        """``--columns`` as a mapping."""
        names = {name: own for name, _, own in (pair.partition("=") for pair in self.columns)}
        if len(names) < len(self.columns) or not all(names.values()):
            raise ValueError(
                f"--columns {' '.join(self.columns)}: expected each name once, with its column, "
                "such as prompt=problem completion=solution."
            )
        return names


class Text(NamedTuple):
    """The prepared text of a run; ``read`` has each source before a part of it was held out."""

    tokenizer: Tokenizer
    read: list[PreparedDocuments]
    trained: list[PreparedDocuments]
    held_out: list[PreparedDocuments]
    seq_len: int

    def __str__(self) -> str:
        held_out = [f"validation on {x.name}: {len(x):,} documents" for x in self.held_out]
        return "\n".join([*map(describe_documents, self.read), *held_out])

    @property
    def has_conversations(self) -> bool:
        """Whether the model learns a chat template."""
        return any(part.summary.count(CONVERSATIONS) for part in self.trained)

    def batches(
        self, batch: int, seed: int, mix: Sequence[float] | None, sharding: Any = None
    ) -> tuple[PackedBatches, PackedBatches]:
        """The batches for training, and those for validation."""
        both: dict[str, Any] = {"sharding": sharding, "max_counted": self._max_counted()}
        return (
            PackedBatches(self.trained, batch, self.seq_len, seed, mix=mix, **both),
            PackedBatches(self.held_out, batch, self.seq_len, shuffle=False, **both),
        )

    def steps_of(self, epochs: float, batch: int, mix: Sequence[float] | None) -> int:
        """Steps that draw ``epochs`` times as many documents as there are, judged by 1,024 rows."""
        batches, num_batches = self.batches(batch, 0, mix)[0], -(-_ROWS_TO_COUNT // batch)
        drawn = sum(int(next(batches)["segment_ids"].max(1).sum()) for _ in range(num_batches))
        return math.ceil(epochs * sum(map(len, self.trained)) * num_batches / drawn)

    def _max_counted(self) -> int | None:
        """Twice the mean number of tokens with a loss per row, if this saves half of the head."""
        parts = self.trained + self.held_out
        share = max(int(part.num_counted().sum()) / part.num_tokens for part in parts)
        most = 16 * math.ceil(2 * share * self.seq_len / 16)
        most = max(most, *(part.most_counted() for part in parts))
        return most if most <= self.seq_len // 2 else None


def require_text(purpose: str) -> None:
    """Raises ``ImportError``, with one install command, if a package for text is missing."""
    require(purpose, ("transformers", "huggingface_hub", "grain"), "pretrained", "text")


def prepared_text(
    options: TextOptions, shape: TransformerConfig, say: Callable[[str], object]
) -> Text:
    """Prepares the text on the first process; the others then find its shards.

    Raises:
      ValueError: a document is not suitable for training; the message names it.
    """
    if options.seq_len > shape.max_seq_len:
        raise ValueError(
            f"--seq-len {options.seq_len} is longer than the model's {shape.max_seq_len} positions."
        )
    template = "" if str(options.template) == "none" else options.template
    tokenizer = load_tokenizer(options.model, template=template)
    with _first_process_first(), warnings.catch_warnings():
        warnings.simplefilter("ignore", DataWarning)  # the run prints every summary
        text = _prepared(options, _on_first_day(tokenizer, options), shape, say)
    if template and not text.has_conversations:
        raise ValueError("--template is for conversations, but the data has none; leave it out.")
    return text


@contextlib.contextmanager
def _first_process_first() -> Iterator[None]:
    """The others also start after an error in the data, which each then reports in one line."""
    if jax.process_index() != 0:
        barrier("text", _LONGEST_PREPARATION)
    try:
        yield
    finally:
        if jax.process_index() == 0:
            barrier("text", _LONGEST_PREPARATION)


def _prepared(
    options: TextOptions,
    tokenizer: Tokenizer,
    shape: TransformerConfig,
    say: Callable[[str], object],
) -> Text:
    def prepare(documents: Documents) -> PreparedDocuments:
        found = prepare_documents(
            documents,
            tokenizer,
            options.seq_len,
            options.prepared or options.out / "prepared",
            vocab_size=shape.vocab_size,
            long=options.long if options.data else "drop",
            name=LIBRARY if isinstance(documents.source, list) else None,
            progress=say,
        )
        text.read.append(found)
        return found

    def read(source: Any, split: str | None, subset: str | None = options.subset) -> Documents:
        return read_documents(
            source,
            column=options.column,
            columns=options.column_names(),
            encoding=options.data_encoding,
            split=split,
            subset=subset,
        )

    sources = [read(path, options.split) for path in options.data or [docstring_conversations()]]
    validation = []
    for path in options.validation:
        subset = options.subset if path in options.data else None
        splits = read(path, "all", subset).splits
        split = "validation" if "validation" in splits else None if "train" in splits else splits[0]
        validation.append(read(path, split, subset))
    _check_apart(sources, validation)
    text = Text(tokenizer, [], [], [], options.seq_len)
    may_use_split = options.holdout == HOLDOUT and options.split != "all"
    may_use_split &= usual_name(options.split or "train") != "validation"
    for source in sources:
        trained = prepare(source)
        if not validation and may_use_split and "validation" in source.splits:
            text.held_out.append(prepare(read(source.source, "validation")))
        elif not validation:
            trained, held_out = trained.split(options.holdout)
            text.held_out.append(held_out)
        text.trained.append(trained)
    text.held_out.extend(map(prepare, validation))
    return text


def _check_apart(sources: list[Documents], validation: list[Documents]) -> None:
    trained = {part for source in sources for part in source.parts}
    for source in validation:
        if both := trained.intersection(source.parts):
            raise ValueError(
                f"{min(both)} is part of both --data and --validation; move it, or give --data the "
                "other files."
            )


def _on_first_day(tokenizer: Tokenizer, options: TextOptions) -> Tokenizer:
    """The tokenizer, with a template that writes the day on which the run began."""
    if not tokenizer.writes_date:
        return tokenizer
    file = options.out / "date.txt"
    refresh(options.out)
    if not file.exists():
        options.out.mkdir(parents=True, exist_ok=True)
        replace_text(file, f"{datetime.date.today()}\n")
    try:
        return tokenizer.on(datetime.date.fromisoformat(file.read_text().strip()))
    except ValueError:
        raise ValueError(f"{file}: expected the run's first day, such as 2026-01-31.") from None
