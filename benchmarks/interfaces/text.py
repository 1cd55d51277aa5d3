"""Preparing text, with a tokenizer that is trained here, so that nothing is downloaded."""

import itertools
from pathlib import Path

import tokenizers

from benchmarks.interfaces.comparison import Comparison, Pair, make_subfolder
from benchmarks.recipes.text import BATCH, prepare, texts, write_corpus
from jdml.models.pretrained import Tokenizer


def prepare_documents(kilobytes: int, folder: Path) -> Pair:
    given = list(texts(kilobytes / 1000))
    model = tokenizers.Tokenizer(tokenizers.models.BPE())
    model.pre_tokenizer = tokenizers.pre_tokenizers.ByteLevel()
    trainer = tokenizers.trainers.BpeTrainer(
        vocab_size=2000, special_tokens=["<end>"], show_progress=False
    )
    model.train_from_iterator(given, trainer)
    tokenizer = Tokenizer(model, None, {}, (0,))
    file = write_corpus(folder, "rows", kilobytes / 1000)

    def encode() -> None:
        for batch in itertools.batched(given, BATCH, strict=False):
            model.encode_batch(batch)

    return Pair(lambda: len(prepare(file, tokenizer, make_subfolder(folder))), encode)


COMPARISONS = [
    Comparison("prepare_documents", "`encode_batch`", prepare_documents, (50, 1000), "kB"),
]
