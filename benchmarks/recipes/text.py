"""Preparing text, compared with the tokenizer's own batch encoding: ``python -m benchmarks.text``.

The corpus is the source of Python's standard library, repeated to the wanted size: as rows of 2,000
characters, as conversations of four such turns of 500, or as one text file.

``rate``: ``prepare_documents`` goes from the file to complete shards. The tokenizer's
``encode_batch`` gets the same texts from memory, 256 at a time, and its results are discarded; for
conversations it gets those that the template has rendered. They alternate; the best round counts.

``memory``: the peak of a new process that prepares the corpus, and the bytes that a second start
reads. ``--model lines`` is a tokenizer with one token for each line, which takes the same path.
"""

import argparse
import itertools
import json
import resource
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from rich.table import Table

from benchmarks.harness.machine import console_of_tables, machine
from jdml.models import load_tokenizer
from jdml.models.pretrained import Tokenizer
from jdml.text import PreparedDocuments, prepare_documents, read_documents
from jdml.text.corpus import standard_library

KINDS = {"rows": "rows.jsonl", "conversations": "chats.jsonl", "file": "book.txt"}
ROW, BATCH = 2000, 256


def texts(megabytes: float) -> Iterator[str]:
    """Pieces of ``ROW`` characters."""
    source = bytes(standard_library()).decode(errors="ignore")
    starts = itertools.cycle(range(0, len(source) - ROW, ROW))
    return (source[n : n + ROW] for n in itertools.islice(starts, int(megabytes * 1e6 / ROW)))


def turns(text: str) -> list[dict[str, str]]:
    """A text as two questions and their answers."""
    parts = [text[n : n + ROW // 4] for n in range(0, ROW, ROW // 4)]
    return [{"role": ("user", "assistant")[n % 2], "content": x} for n, x in enumerate(parts)]


def write_corpus(folder: Path, kind: str, megabytes: float) -> Path:
    """Writes the corpus, and returns its file."""
    with (folder / KINDS[kind]).open("w", encoding="utf-8") as file:
        for text in texts(megabytes):
            row = {"text": text} if kind == "rows" else {"messages": turns(text)}
            file.write(text if kind == "file" else json.dumps(row) + "\n")
    return folder / KINDS[kind]


def tokenizer_of(model: str) -> Tokenizer:
    """The tokenizer of a model, or the one called ``lines``."""
    if model != "lines":
        return load_tokenizer(model)
    import tokenizers

    lines = tokenizers.Tokenizer(tokenizers.models.WordLevel({"?": 0, "<end>": 1}, "?"))
    lines.pre_tokenizer = tokenizers.pre_tokenizers.CharDelimiterSplit("\n")
    return Tokenizer(lines, None, {}, (1,))


def prepare(file: Path, tokenizer: Tokenizer, folder: Path | str) -> PreparedDocuments:
    """Prepares with threads only, so that this process's clock and memory count everything."""
    documents = read_documents(file)
    return prepare_documents(
        documents, tokenizer, 2048, folder, long="split", processes=0, progress=None
    )


def seconds(work: Callable[[], object]) -> tuple[float, float]:
    """Processor seconds of all threads, and seconds on the clock."""
    used, clock = time.process_time(), time.perf_counter()
    work()
    return time.process_time() - used, time.perf_counter() - clock


def rate(options: argparse.Namespace, kind: str, folder: Path) -> list[str]:
    """A row of the table of rates."""
    tokenizer, size = tokenizer_of(options.model), options.megabytes
    file, given = write_corpus(folder, kind, size), list(texts(size))
    if kind == "conversations":
        given = [tokenizer.render(turns(text), answer_follows=False) for text in given]

    def theirs() -> None:
        for first in range(0, len(given), BATCH):
            tokenizer.model.encode_batch(given[first : first + BATCH])

    def ours() -> None:
        prepare(file, tokenizer, tempfile.mkdtemp(dir=folder))

    rounds = [(*seconds(theirs), *seconds(ours)) for _ in range(options.rounds)]
    their_cpu, their_clock, cpu, clock = map(min, zip(*rounds, strict=True))
    figures = size / their_cpu, size / cpu, their_cpu / cpu, their_clock / clock
    return [kind, *(f"{x:.2f}" for x in figures)]


def memory(options: argparse.Namespace, kind: str, folder: Path) -> list[str]:
    """A row of the table of memory."""
    file = write_corpus(folder, kind, options.megabytes)
    command = [sys.executable, "-m", "benchmarks.recipes.text", "memory", "--model", options.model]
    done = subprocess.run([*command, "--file", file], stdout=subprocess.PIPE, text=True, check=True)
    file.unlink()
    return [kind, *done.stdout.split()]


def measure_here(options: argparse.Namespace) -> None:
    """Prints tokens, peak MB before and after, and MB read by a second start (Linux)."""

    def peak() -> int:
        return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024 // 10**6

    def bytes_read() -> int:
        return int(Path("/proc/self/io").read_text().split()[1])

    tokenizer, folder = tokenizer_of(options.model), options.file.parent / "prepared"
    before = peak()
    num_tokens = prepare(options.file, tokenizer, folder).num_tokens
    first = bytes_read()
    prepare(options.file, tokenizer, folder)
    print(f"{num_tokens:,}", before, peak(), f"{(bytes_read() - first) / 1e6:.1f}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("what", nargs="?", choices=["rate", "memory"], default="rate")
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    parser.add_argument("--megabytes", type=float, default=8)
    parser.add_argument("--kinds", nargs="+", choices=list(KINDS), default=list(KINDS))
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--file", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.file:
        return measure_here(options)
    columns = {
        "rate": ["tokenizer, MB per processor second", "jdml", "ratio", "ratio by the clock"],
        "memory": ["tokens", "MB after the imports", "peak MB", "MB read by a second start"],
    }[options.what]
    title = f"{options.megabytes:g} MB, {options.model}"
    table = Table("corpus", *columns, title=title, caption=machine("tokenizers", "transformers"))
    with tempfile.TemporaryDirectory() as folder:
        for kind in options.kinds:
            row = rate if options.what == "rate" else memory
            table.add_row(*row(options, kind, Path(folder)))
    console_of_tables().print(table)


if __name__ == "__main__":
    main()
