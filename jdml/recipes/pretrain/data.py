"""Reads the data of a pre-training: bytes of text, a token file, or tokenized documents."""

import dataclasses
from collections.abc import Callable
from pathlib import Path
from typing import Any

from jdml.models import load_tokenizer
from jdml.models.pretrained.companions import read_companions
from jdml.partition.tokens import holds_tokens
from jdml.recipes.data.documents import TextOptions, require_text, tokenize_dataset
from jdml.recipes.data.token_stream import Dataset, TokenStream
from jdml.recipes.export.byte_tokenizer import ByteTokenizer
from jdml.recipes.parse.unset import as_given
from jdml.recipes.pretrain.options import PretrainOptions
from jdml.runtime.storage import as_epath
from jdml.text import read_corpus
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
    has_ids = options.data is not None and holds_tokens(options.data)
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
        stream = _read_stream(options, tokenizer, vocab_size)
        return stream, stream.whole.vocab_size, files
    if options.data is None or options.data_dtype is not None:
        raise ValueError(
            f"the tokenizer of {source} needs text: give --data, and --data-dtype only for a "
            ".bin file."
        )
    text = TextOptions(
        out=options.out,
        model=source,
        data=(options.data,),
        validation=(options.validation,) if options.validation else (),
        holdout=options.holdout,
        column=options.column,
        data_encoding=options.data_encoding,
        seq_len=as_given(options.seq_len),
        prepared=options.prepared,
        long="cut" if is_private else "split",
    )
    model_config = dataclasses.replace(options.model, vocab_size=vocab_size)
    data = tokenize_dataset(
        text, model_config, log, rules=rules, is_private=is_private, scratch=scratch
    )
    return data, vocab_size, files


def _read_stream(options: PretrainOptions, tokenizer: Any, vocab_size: int) -> TokenStream:
    for name in ("column", "prepared"):
        if getattr(options, name) is not None:
            raise ValueError(f"--{name} is for text with a --tokenizer; leave it out.")
    if options.holdout_from == "random":
        raise ValueError(
            "--holdout-from random is for documents with a --tokenizer; for bytes and token files, "
            "the end is held out. Leave it out."
        )

    def read(path: Any) -> Any:
        size = vocab_size or None
        dtype = options.data_dtype
        return read_corpus(path, vocab_size=size, dtype=dtype, encoding=options.data_encoding)

    corpus = read(options.data)
    held_out = []
    # From here on, ``read`` uses the training data's vocabulary size.
    vocab_size = corpus.vocab_size
    if options.validation is not None:
        if holds_tokens(options.validation) != bool(options.data and holds_tokens(options.data)):
            raise ValueError("--validation and --data must both be text, or both token files.")
        held_out.append(read(options.validation))
    return TokenStream(tokenizer, corpus, corpus, held_out, options.seq_len)
