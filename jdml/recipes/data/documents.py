"""Tokenizes the training and validation documents of ``jdml finetune`` and ``jdml train``.

A document is one text or conversation, and a source is one file, folder or dataset of documents.
Documents are packed into sequences of ``seq_len`` tokens, which the code calls rows.
"""

import contextlib
import dataclasses
import datetime
import math
import warnings
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Annotated, Any, Literal, NamedTuple

import jax
import numpy as np

from jdml.migrations.text import began_with_other_tokens, list_shard_versions
from jdml.models import TransformerConfig, load_tokenizer
from jdml.models.pretrained.tokenizer import Tokenizer
from jdml.recipes.data.docstrings import docstring_conversations
from jdml.recipes.options import Count, Folder, NameOrPath, Options, Positive, Within
from jdml.recipes.parse.unset import auto_default, fixed_default, is_unset
from jdml.runtime.extras import require
from jdml.runtime.messages import barrier
from jdml.runtime.storage import refresh, replace_text
from jdml.runtime.wording import counted
from jdml.text import (
    DataWarning,
    Documents,
    LongDocuments,
    PackedBatches,
    PreparedDocuments,
    describe_documents,
    prepare_documents,
    read_documents,
)
from jdml.text.folders import usual_name
from jdml.text.packed import BINS, VERSION
from jdml.text.tokenizing import CONVERSATIONS, PAIRS

HOLDOUT = 0.05
SEQ_LEN = 256
LIBRARY = "functions of Python's standard library"

# Sample sizes for estimating the number of documents per row.
_ROWS_TO_COUNT, _DOCUMENTS_TO_COUNT = 1024, 4096
_LONGEST_ROW, _LONGEST_PIECE = 32_768, 2048  # tokens, unless --seq-len is given


@dataclasses.dataclass(frozen=True, kw_only=True)
class DataOptions(Options):
    """The data for training and for validation."""

    data: tuple[Path, ...] = ()
    """Text, tables of documents or conversations (.jsonl, .csv, .parquet), folders of them, or
    datasets on Hugging Face's hub (owner/name); for jdml train also token files (.bin, .npy). By
    default Python's standard library."""
    mix: tuple[Positive, ...] | None = None
    """Relative frequency of the documents of each --data; by default their numbers."""
    validation: tuple[Path, ...] = ()
    """Files, folders or datasets for validation, instead of --holdout."""
    holdout: Annotated[float, Within(least=0, below=1)] = auto_default(HOLDOUT)
    """Fraction of the data for validation; 0 trains on all of it. By default a validation split if
    there is one; else a twentieth, at most 500 documents, and none of fewer than 100."""
    holdout_from: Literal["random", "end"] = auto_default("end")
    """Which documents are held out; by default random ones. Of bytes and token files it is always
    the end."""
    column: str | None = None
    """Column of a table with the text or the conversation; common names are found automatically."""
    columns: tuple[str, ...] = ()
    """Known names and your columns for them, such as prompt=problem completion=solution."""
    split: str | None = None
    """Split of each --data to train on; by default train. all includes test and validation."""
    subset: str | None = None
    """Configuration of a dataset that has several."""
    data_encoding: str | None = None
    """Encoding of text that is not UTF-8, such as cp1252 or utf-16."""
    prepared: Folder | None = None
    """Folder for the tokenized text, which runs can share; by default prepared/ in --out."""

    def __post_init__(self) -> None:
        super().__post_init__()
        for name in ("data", "validation"):  # Python callers may pass one path, or None.
            if not isinstance(paths := getattr(self, name), tuple | list):
                object.__setattr__(self, name, (paths,) if paths else ())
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


@dataclasses.dataclass(frozen=True, kw_only=True)
class TextOptions(DataOptions):
    """The model, and how the text is tokenized."""

    out: Folder = dataclasses.field(default=Path("runs/fine_tune"), kw_only=False)
    """Folder of the run, on a disk or in a bucket."""
    model: NameOrPath = fixed_default("HuggingFaceTB/SmolLM2-135M-Instruct")
    """Name on Hugging Face's hub (owner/name, owner/name@revision); or a folder in its format, on a
    disk or in a bucket; or a .gguf file."""
    seq_len: Count = auto_default(SEQ_LEN)
    """Sequence length: tokens of a row, into which documents (examples) are packed. By default
    enough for the longest document; with --long split, cut or drop at most 2,048."""
    long: LongDocuments = "refuse"
    """Documents longer than --seq-len: refuse (an error), split, cut (truncate), or drop them."""
    template: Path | None = None
    """File with a chat template instead of the model's; it is saved with the model. none joins
    prompt and completion without a template."""


class TokenizedDataset(NamedTuple):
    """The tokenized documents of a run.

    Attributes:
      tokenizer: The model's tokenizer, with the run's chat template.
      read: Every source, before validation documents were held out.
      trained: The training documents of each ``--data`` source.
      held_out: The validation documents; may be empty.
      seq_len: The length of a packed sequence.
      unsplit: Indices into ``trained`` of the sources that have no validation data yet.
      is_tight: Whether training uses ``PackedBatches(tight=True)``.
    """

    tokenizer: Tokenizer
    read: list[PreparedDocuments]
    trained: list[PreparedDocuments]
    held_out: list[PreparedDocuments]
    seq_len: int
    unsplit: list[int]
    is_tight: bool = False

    def __str__(self) -> str:
        held_out = [f"validation on {x.name}: {counted(len(x), 'document')}" for x in self.held_out]
        return "\n".join([*map(describe_documents, self.read), *held_out])

    @property
    def has_conversations(self) -> bool:
        """Whether the model learns a chat template."""
        return any(part.summary.count(CONVERSATIONS) for part in self.trained)

    @property
    def has_plain_pairs(self) -> bool:
        """Whether questions and answers are joined without a template."""
        return any(part.summary.count(PAIRS) for part in self.trained)

    @property
    def num_documents(self) -> int:
        """The number of documents for training."""
        return sum(map(len, self.trained))

    @property
    def longest(self) -> int:
        """Tokens of the longest document."""
        return max(int(np.max(part.lengths)) for part in self.read)

    def with_holdout(self, options: DataOptions) -> TokenizedDataset:
        """Returns the dataset with validation documents split off the sources that lack them."""
        trained, held_out = list(self.trained), list(self.held_out)
        # The seed is fixed, so that runs with different --seed have comparable losses.
        seed = 0 if options.holdout_from == "random" else None
        for index in self.unsplit if options.holdout else ():
            trained[index], validation = trained[index].split(options.holdout, seed=seed)
            held_out.insert(index, validation)
        return self._replace(trained=trained, held_out=held_out, unsplit=[])

    def packed_tightly(self) -> TokenizedDataset:
        """Enables tight packing for a single source that fills at least ``BINS`` sequences.

        Each epoch then ends in a partly filled sequence, which would waste much of a shorter epoch.
        """
        first, *others = self.trained
        return self._replace(is_tight=not others and first.num_tokens >= BINS * self.seq_len)

    def batches(
        self, batch: int, seed: int, mix: Sequence[float] | None, sharding: Any = None
    ) -> PackedBatches:
        """The endless batches for training."""
        keywords: dict[str, Any] = {"sharding": sharding, "max_counted": self.max_counted()}
        return PackedBatches(
            self.trained, batch, self.seq_len, seed, mix=mix, tight=self.is_tight, **keywords
        )

    def eval_batches(self, batch: int, sharding: Any = None, only: Any = None) -> PackedBatches:
        """Returns batches of the source ``only``, else of validation or else training data."""
        keywords: dict[str, Any] = {"sharding": sharding, "max_counted": self.max_counted()}
        sources = (self.held_out or self.trained) if only is None else [only]
        return PackedBatches(sources, batch, self.seq_len, shuffle=False, **keywords)

    def num_eval_batches(self, batch: int, num_documents: int) -> int:
        """Returns how many evaluation batches cover ``num_documents``, up to one epoch."""
        num_batches = documents_seen = 0
        for packed in self.eval_batches(batch).one_epoch():
            num_batches += 1
            # The largest segment id of a row is its number of documents.
            documents_seen += int(packed["segment_ids"].max(1).sum())
            if documents_seen > num_documents:
                break
        return num_batches

    def documents_per_row(self, batch: int, mix: Sequence[float] | None) -> float:
        """Estimates documents per sequence from one epoch, or its first few thousand documents."""
        enough = min(self.num_documents, _DOCUMENTS_TO_COUNT)
        return self.batches(batch, 0, mix).documents_per_row(_ROWS_TO_COUNT, enough)

    def steps_per_epoch(self, batch: int, mix: Sequence[float] | None) -> float:
        """Estimates the number of steps per epoch from about 1,024 packed sequences."""
        # Round the number of rows up to full batches.
        per_row = self.batches(batch, 0, mix).documents_per_row(-(-_ROWS_TO_COUNT // batch) * batch)
        return self.num_documents / (per_row * batch)

    def steps_of(
        self, epochs: float, batch: int, mix: Sequence[float] | None, seed: int = 0
    ) -> int:
        """Converts epochs to steps. A short, tightly packed run is counted exactly for its seed."""
        steps = math.ceil(round(epochs * self.steps_per_epoch(batch, mix), 6))
        if self.is_tight and steps * batch <= _ROWS_TO_COUNT:
            return math.ceil(self.batches(batch, seed, mix).rows_of_epochs(epochs) / batch)
        return steps

    def passes(self, num_documents: float, mix: Sequence[float] | None) -> list[float]:
        """Returns the epochs of each source after ``num_documents`` have been drawn in total."""
        weights = mix or [1.0] * len(self.trained)
        pairs = zip(weights, self.trained, strict=True)
        return [num_documents * weight / sum(weights) / len(part) for weight, part in pairs]

    def max_counted(self) -> int | None:
        """Returns a per-sequence cap on tokens with a loss, so the output head can skip the rest.

        The cap is twice the mean count, and large enough for any single document. Returns None
        unless it saves at least half of the head's computation.
        """
        sources = self.trained + self.held_out
        loss_fraction = max(
            int(source.num_counted().sum()) / source.num_tokens for source in sources
        )
        cap = 16 * math.ceil(2 * loss_fraction * self.seq_len / 16)
        cap = max(cap, *(source.most_counted() for source in sources))
        return cap if cap <= self.seq_len // 2 else None


def require_text(purpose: str) -> None:
    """Raises ``ImportError``, with one install command, if a package for text is missing."""
    require(purpose, ("transformers", "huggingface_hub", "grain"), "pretrained", "text")


def max_length_of(options: TextOptions, shape: TransformerConfig) -> int:
    """Returns the length limit for tokenizing. It is device-independent, so any machine agrees."""
    if not is_unset(options.seq_len):
        return options.seq_len
    longest = _LONGEST_ROW if options.long == "refuse" else _LONGEST_PIECE
    return min(longest if options.data else SEQ_LEN, shape.max_seq_len)


def tokenize_dataset(
    options: TextOptions,
    shape: TransformerConfig,
    log: Callable[[str], object],
    *,
    max_length: int | None = None,
    rules: int | None = None,
    is_private: bool = False,
    scratch: Path | None = None,
    default_template: str | None = None,
) -> TokenizedDataset:
    """Prepares the text on the first process; the others then find its shards.

    Nothing is held out yet. Sequences have ``max_length`` tokens, by default :func:`max_length_of`.
    With a ``scratch`` folder, nothing is written elsewhere. ``default_template`` replaces the
    model's chat template unless ``--template`` does.

    ``rules`` is ``RunMetadata.rules`` of a run that resumes. If it is private, it keeps the shards
    that it has prepared, because their tokens decide which documents it holds out.

    Raises:
      ValueError: a document is not suitable for training; the message names it.
    """
    max_length = max_length or max_length_of(options, shape)
    if max_length > shape.max_seq_len:
        raise ValueError(
            f"--seq-len {max_length} is longer than the model's {shape.max_seq_len} positions."
        )
    template = "" if str(options.template) == "none" else options.template
    tokenizer = load_tokenizer(
        options.model, template=default_template if template is None else template
    )
    stored_versions = list_shard_versions(rules) if is_private and rules is not None else ()
    with _first_process_first(), warnings.catch_warnings():
        warnings.simplefilter("ignore", DataWarning)  # the run prints every summary
        tokenizer = _pin_template_date(tokenizer, options, may_write=scratch is None)
        dataset = TokenizedDataset(tokenizer, [], [], [], max_length, [])
        paths = options.data or [docstring_conversations()]
        for documents, use in list_sources(paths, options, is_resumed=rules is not None):
            prepared = prepare_documents(
                documents,
                tokenizer,
                max_length,
                options.prepared or options.out / "prepared",
                vocab_size=shape.vocab_size,
                long=options.long if options.data else "drop",
                name=LIBRARY if isinstance(documents.source, list) else None,
                progress=log,
                max_seq_len=shape.max_seq_len,
                scratch=scratch,
                stored_versions=stored_versions,
            )
            if rules is not None and began_with_other_tokens(rules, prepared.summary):
                prepared.summary.note_new_rule(VERSION + 1)  # newer than any position
            dataset.read.append(prepared)
            if use == "both":
                dataset.unsplit.append(len(dataset.trained))
            (dataset.held_out if use == "validation" else dataset.trained).append(prepared)
    if template and not dataset.has_conversations:
        raise ValueError("--template is for conversations, but the data has none; leave it out.")
    return dataset


@contextlib.contextmanager
def _first_process_first() -> Iterator[None]:
    """Runs the block on process 0 first, and then on the other processes.

    The others also run after a data error on process 0, so that each reports the error in one line.
    """
    if jax.process_index() != 0:
        barrier("text", timeout=None)
    try:
        yield
    finally:
        if jax.process_index() == 0:
            barrier("text", timeout=None)
    barrier("text everywhere", timeout=None)  # hosts without a shared disk prepare it again


def list_sources(
    paths: Sequence[Any], options: DataOptions, is_resumed: bool
) -> Iterator[tuple[Documents, str]]:
    """Yields each of ``paths`` with its use: ``"training"``, ``"validation"`` or ``"both"``.

    Validation data comes from ``--validation`` if given. Otherwise a source's validation split is
    used, unless ``--holdout`` is set or ``--split`` trains on that split. The remaining sources are
    ``"both"``: ``with_holdout`` splits them later.

    A resumed run has decided which files it holds out, so their names need no confirmation.
    """

    def read(source: Any, split: str | None, subset: str | None = options.subset) -> Documents:
        documents = read_documents(
            source,
            column=options.column,
            columns=options.column_names(),
            encoding=options.data_encoding,
            split=split,
            subset=subset,
        )
        documents.trusts_names = is_resumed or source not in options.data
        return documents

    sources = [read(path, options.split) for path in paths]
    validation = []
    for path in options.validation:
        subset = options.subset if path in options.data else None
        splits = read(path, "all", subset).splits
        # Prefer the validation split, then the default (train), then the first split.
        split = "validation" if "validation" in splits else None if "train" in splits else splits[0]
        validation.append(read(path, split, subset))
    _check_apart(sources, validation)
    may_use_split = is_unset(options.holdout) and options.split != "all"
    may_use_split &= usual_name(options.split or "train") != "validation"
    for source in sources:
        if not validation and may_use_split and "validation" in source.splits:
            yield source, "training"
            yield read(source.source, "validation"), "validation"
        else:
            yield source, "training" if validation else "both"
    yield from ((source, "validation") for source in validation)


def _check_apart(sources: list[Documents], validation: list[Documents]) -> None:
    """Raises ``ValueError`` if a file is in both the training and the validation data."""
    trained = {part for source in sources for part in source.parts}
    for source in validation:
        if both := trained.intersection(source.parts):
            raise ValueError(
                f"{min(both)} is part of both --data and --validation; move it, or give --data the "
                "other files."
            )


def _pin_template_date(tokenizer: Tokenizer, options: TextOptions, may_write: bool) -> Tokenizer:
    """Pins the date in the chat template to the run's start date, which ``date.txt`` stores."""
    if not tokenizer.writes_date:
        return tokenizer
    file = options.out / "date.txt"
    refresh(options.out)
    if not file.exists():
        if not may_write:
            return tokenizer.on(datetime.date.today())
        options.out.mkdir(parents=True, exist_ok=True)
        replace_text(file, f"{datetime.date.today()}\n")
    try:
        return tokenizer.on(datetime.date.fromisoformat(file.read_text().strip()))
    except ValueError:
        raise ValueError(f"{file}: expected the run's start date, such as 2026-01-31.") from None
