"""The data of pre-training: bytes of text, a token file, or documents and a tokenizer."""

import dataclasses
import math
from collections.abc import Callable, Iterator
from typing import Any

import jax
import numpy as np
from etils import epath

from jdml.models import load_tokenizer
from jdml.models.pretrained.companions import read_companions
from jdml.models.pretrained.hub import local_path
from jdml.partition.sources.tokens import holds_tokens
from jdml.recipes.byte_tokenizer import ByteTokenizer
from jdml.recipes.pretrain.options import PretrainOptions
from jdml.recipes.text import TextOptions, prepared_text, require_text
from jdml.train.data import Batches, read_corpus, show_documents


class Data:
    """The training and validation data of the options.

    Attributes:
      tokenizer: Has ``encode`` and ``decode``; None for a token file without a tokenizer.
      files: The tokenizer's files, by name.
      vocab_size: Number of token ids of the model.
      name: The data's name in the report.
      unit: The unit of the loss.

    Raises:
      ValueError: the data cannot be read, or an option does not apply to it.
    """

    def __init__(self, options: PretrainOptions, say: Callable[[str], object]) -> None:
        self._options = options
        source = options.tokenizer or options.published
        has_ids = options.data is not None and holds_tokens(options.data)
        is_bytes = source is None and not has_ids
        self.unit = "nats per byte" if is_bytes else "nats per token"
        self.tokenizer: Any = ByteTokenizer() if is_bytes else None
        self.files: dict[str, Any] = ByteTokenizer.files() if is_bytes else {}
        size = options.model.vocab_size if options.preset or options.published else 0
        if source is not None:
            require_text("jdml train with a tokenizer")
            self.tokenizer = load_tokenizer(source)
            self.files = read_companions(epath.Path(local_path(source)))
            size = max(size, self.tokenizer.vocab_size)
        self.vocab_size = options.vocab_size or (0 if is_bytes else size)
        self._text = None
        if source is None or has_ids:
            self._read_corpus()
            return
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
            seq_len=options.seq_len,
            prepared=options.prepared,
            long="split",
        )
        shape = dataclasses.replace(options.model, vocab_size=self.vocab_size)
        self._text = prepared_text(text, shape, say)
        self.name = str(options.data)

    def _read_corpus(self) -> None:
        options = self._options
        for name in ("column", "prepared"):
            if getattr(options, name) is not None:
                raise ValueError(f"--{name} is for text with a --tokenizer; leave it out.")

        def read(path: Any) -> Any:
            size, dtype = self.vocab_size or None, options.data_dtype
            return read_corpus(path, vocab_size=size, dtype=dtype, encoding=options.data_encoding)

        self._corpus = corpus = read(options.data)
        self.name, self.vocab_size = corpus.name, corpus.vocab_size
        if options.validation is None:
            self._parts = corpus.split(options.holdout)
        elif holds_tokens(options.validation) != bool(options.data and holds_tokens(options.data)):
            raise ValueError("--validation and --data must both be text, or both token files.")
        else:
            self._parts = corpus, read(options.validation)

    def __str__(self) -> str:
        return str(self._text or f"{self.name}: {self._corpus.tokens.size:,} tokens")

    def steps_of(self, epochs: float, batch: int) -> int:
        """The number of steps in which the training data is seen ``epochs`` times."""
        if self._text is not None:
            return self._text.steps_of(epochs, batch, None)
        batches = Batches(self._parts[0], batch, self._options.seq_len)
        return math.ceil(epochs * batches.batches_per_epoch)

    def batches(
        self, batch: int, sharding: jax.sharding.Sharding
    ) -> tuple[Any, Callable[[], Iterator[Any]]]:
        """The endless training batches, and a function that gives those of one evaluation."""
        options, most = self._options, self._options.eval_batches
        seed = options.islands.seed(options.seed)
        if self._text is not None:
            packed, documents = self._text.batches(batch, seed, None, sharding)
            return packed, lambda: documents.one_epoch(most)
        trained, held_out = self._parts
        valid = Batches(held_out, batch, options.seq_len, shuffle=False, sharding=sharding)
        batches = Batches(trained, batch, options.seq_len, seed, sharding=sharding)
        return batches, lambda: valid.one_epoch(most, padded=True)

    def sample(self) -> str:
        """The beginning of the training data, as the model gets it."""
        if self._text is not None:
            return show_documents(self._text.read[0], self.tokenizer, 1)
        length = min(self._options.seq_len, self._parts[0].tokens.size)
        return self.decode(self._parts[0].windows(np.zeros(1, np.int64), length)[0])

    def decode(self, ids: Any) -> str:
        """The text of ids, or their numbers if there is no tokenizer."""
        return " ".join(map(str, ids)) if self.tokenizer is None else self.tokenizer.decode(ids)
