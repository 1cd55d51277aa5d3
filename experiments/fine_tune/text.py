"""The tokenizer, and the documents for training and for validation, according to the options."""

import contextlib
import datetime
import warnings
from collections.abc import Callable, Iterator
from typing import NamedTuple

import jax

from experiments.fine_tune.config import HOLDOUT, Config
from experiments.fine_tune.docstrings import docstring_conversations
from jdml.models import TransformerConfig, load_tokenizer
from jdml.models.pretrained import Tokenizer
from jdml.runtime.storage import refresh, replace_text
from jdml.sharding import barrier
from jdml.train.data import (
    DataWarning,
    Documents,
    PreparedDocuments,
    prepare_documents,
    read_documents,
)
from jdml.train.data.folders import usual_name
from jdml.train.data.tokenizing import CONVERSATIONS

LIBRARY = "functions of Python's standard library"

_LONGEST_PREPARATION = 7 * 24 * 3600  # seconds


class Text(NamedTuple):
    """The prepared text of a run; ``read`` has each source before a part of it was held out."""

    tokenizer: Tokenizer
    read: list[PreparedDocuments]
    trained: list[PreparedDocuments]
    held_out: list[PreparedDocuments]

    @property
    def has_conversations(self) -> bool:
        """Whether the model learns a chat template."""
        return any(part.summary.count(CONVERSATIONS) for part in self.trained)


def prepared_text(config: Config, shape: TransformerConfig, say: Callable[[str], object]) -> Text:
    """Prepares the text on the first process; the others then find its shards.

    Raises:
      ValueError: a document is not suitable for training; the message names it.
    """
    if config.seq_len > shape.max_seq_len:
        raise ValueError(
            f"--seq-len {config.seq_len} is longer than the model's {shape.max_seq_len} positions."
        )
    template = "" if str(config.template) == "none" else config.template
    tokenizer = load_tokenizer(config.model, template=template)
    with _first_process_first(), warnings.catch_warnings():
        warnings.simplefilter("ignore", DataWarning)  # the run prints every summary
        text = _prepared(config, _on_first_day(tokenizer, config), shape, say)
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
    config: Config, tokenizer: Tokenizer, shape: TransformerConfig, say: Callable[[str], object]
) -> Text:
    def prepare(documents: Documents) -> PreparedDocuments:
        found = prepare_documents(
            documents,
            tokenizer,
            config.seq_len,
            config.prepared or config.out / "prepared",
            vocab_size=shape.vocab_size,
            long=config.long if config.data else "drop",
            name=LIBRARY if isinstance(documents.source, list) else None,
            progress=say,
        )
        text.read.append(found)
        return found

    def read(source: object, split: str | None, subset: str | None = config.subset) -> Documents:
        return read_documents(
            source,
            column=config.column,
            columns=config.column_names(),
            encoding=config.data_encoding,
            split=split,
            subset=subset,
        )

    sources = [read(path, config.split) for path in config.data or [docstring_conversations()]]
    validation = []
    for path in config.validation:
        subset = config.subset if path in config.data else None
        splits = read(path, "all", subset).splits
        split = "validation" if "validation" in splits else None if "train" in splits else splits[0]
        validation.append(read(path, split, subset))
    _check_apart(sources, validation)
    text = Text(tokenizer, [], [], [])
    may_use_split = config.holdout == HOLDOUT and config.split != "all"
    may_use_split &= usual_name(config.split or "train") != "validation"
    for source in sources:
        trained = prepare(source)
        if not validation and may_use_split and "validation" in source.splits:
            text.held_out.append(prepare(read(source.source, "validation")))
        elif not validation:
            trained, held_out = trained.split(config.holdout)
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


def _on_first_day(tokenizer: Tokenizer, config: Config) -> Tokenizer:
    """The tokenizer, with a template that writes the day on which the run began."""
    if not tokenizer.writes_date:
        return tokenizer
    file = config.out / "date.txt"
    refresh(config.out)
    if not file.exists():
        config.out.mkdir(parents=True, exist_ok=True)
        replace_text(file, f"{datetime.date.today()}\n")
    try:
        return tokenizer.on(datetime.date.fromisoformat(file.read_text().strip()))
    except ValueError:
        raise ValueError(f"{file}: expected the run's first day, such as 2026-01-31.") from None
