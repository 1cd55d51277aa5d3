"""Reads the data of a pre-training: bytes of text, a token file, or tokenized documents."""

import dataclasses
import warnings
from collections.abc import Callable
from pathlib import Path
from typing import Any

from jdml.migrations.text import has_bytes_of_all_splits
from jdml.models import load_tokenizer
from jdml.models.pretrained.companions import read_companions
from jdml.partition.tokens import holds_tokens
from jdml.recipes.data.documents import (
    DataOptions,
    TextOptions,
    list_sources,
    require_text,
    tokenize_dataset,
)
from jdml.recipes.data.token_stream import Dataset, TokenStream
from jdml.recipes.export.byte_tokenizer import ByteTokenizer
from jdml.recipes.parse.unset import as_given
from jdml.recipes.pretrain.options import PretrainOptions
from jdml.runtime.storage import as_epath
from jdml.text import Corpus, DataWarning, Documents, read_corpus
from jdml.text.corpus import join_corpora
from jdml.weight_files.hub import local_path


def read_data(
    options: PretrainOptions,
    log: Callable[[str], object],
    rules: int | None,
    scratch: Path | None,
    *,
    is_private: bool = False,
) -> tuple[Dataset, int, dict[str, Any]]:
    """Returns the data before any holdout, the vocabulary size, and the tokenizer's files.

    ``rules`` is as for ``tokenize_dataset``. A private run truncates a long document, which is
    otherwise split into several sequences.

    Raises:
      ValueError: the data cannot be read, or an option does not apply to it.
    """
    # Token files (``has_ids``) and text without a tokenizer (``is_bytes``) are read as one stream.
    # Other text is tokenized as documents. A vocabulary size of 0 means that the data decides.
    source = options.tokenizer or options.published
    has_ids = any(map(holds_tokens, [*options.data, *options.validation]))
    is_bytes = source is None and not has_ids
    tokenizer: Any = ByteTokenizer() if is_bytes else None
    files: dict[str, Any] = ByteTokenizer.files() if is_bytes else {}
    default_vocab_size = options.model.vocab_size if options.preset or options.published else 0
    if source is not None:
        require_text("jdml train with a tokenizer")
        tokenizer = load_tokenizer(source)
        files = read_companions(as_epath(local_path(source)))
        default_vocab_size = max(default_vocab_size, tokenizer.vocab_size)
    vocab_size = options.vocab_size or (0 if is_bytes else default_vocab_size)
    if source is None or has_ids:
        sources = _list_stream_sources(options, has_ids, rules)
        stream = _read_stream(sources, options, tokenizer, vocab_size or None, log)
        return stream, stream.trained.vocab_size, files
    if not options.data or options.data_dtype is not None:
        raise ValueError(
            f"the tokenizer of {source} needs text: give --data, and --data-dtype only for a "
            ".bin file."
        )
    text = TextOptions(
        **{field.name: getattr(options, field.name) for field in dataclasses.fields(DataOptions)},
        out=options.out,
        model=source,
        seq_len=as_given(options.seq_len),
        long="cut" if is_private else "split",
    )
    model_config = dataclasses.replace(options.model, vocab_size=vocab_size)
    data = tokenize_dataset(
        text, model_config, log, rules=rules, is_private=is_private, scratch=scratch
    )
    return data, vocab_size, files


def _list_stream_sources(
    options: PretrainOptions, has_ids: bool, rules: int | None
) -> list[tuple[Any, str]]:
    """Returns each argument for ``read_corpus`` with its use, as ``list_sources`` does."""
    for name in ("mix", "prepared"):
        if getattr(options, name):
            raise ValueError(f"--{name} is for text with a --tokenizer; leave it out.")
    for name in ("column", "columns", "split", "subset"):
        if getattr(options, name) and (has_ids or not (options.data or options.validation)):
            raise ValueError(f"--{name} is for text in --data; leave it out.")
    if options.holdout_from == "random":
        raise ValueError(
            "--holdout-from random is for documents with a --tokenizer; for bytes and token files, "
            "the end is held out. Leave it out."
        )
    if not has_ids:
        if options.split is None and has_bytes_of_all_splits(rules):
            options = dataclasses.replace(options, split="all")
        library = [] if options.data else [(None, "training")]
        return [*library, *list_sources(options.data, options, is_resumed=rules is not None)]
    if not (options.data and all(map(holds_tokens, [*options.data, *options.validation]))):
        raise ValueError("--data and --validation must all be text, or all token files.")
    if both := set(options.data) & set(options.validation):
        raise ValueError(f"{min(both)} is both --data and --validation; give another file.")
    return [(x, "training") for x in options.data] + [(x, "validation") for x in options.validation]


def _read_stream(
    sources: list[tuple[Any, str]],
    options: PretrainOptions,
    tokenizer: Any,
    vocab_size: int | None,
    log: Callable[[str], object],
) -> TokenStream:
    trained: list[Corpus] = []
    held_out: list[Corpus] = []
    for source, use in sources:
        with warnings.catch_warnings(action="ignore", category=DataWarning):
            corpus = read_corpus(source, vocab_size=vocab_size, dtype=options.data_dtype)
        (held_out if use == "validation" else trained).append(corpus)
        if isinstance(source, Documents) and (findings := str(source.summary)):
            log(f"{source.name}:\n{findings}")
    return TokenStream(tokenizer, trained, join_corpora(trained), held_out, options.seq_len)
