"""``jdml data``: previews or tokenizes the dataset of ``jdml finetune``, without training."""

import dataclasses
import functools
import shlex
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

import jax

from jdml.models import TransformerConfig
from jdml.models.pretrained.load import pretrained_config
from jdml.recipes.data.documents import TextOptions, max_length_of, require_text, tokenize_dataset
from jdml.recipes.finetune import FinetuneOptions
from jdml.recipes.options import USAGE_ERROR, Count, Folder, run
from jdml.recipes.parse.unset import is_unset
from jdml.text import show_documents
from jdml.text.windows import MOST_MEASURED

_HELP = """usage: jdml data show|prepare [PATH …] [OPTIONS]

  show      print the lengths of documents, and samples with their loss mask
  prepare   tokenize the text ahead of a run, for example on a machine without accelerators

PATH … is short for --data PATH …; jdml data show --help lists the options."""


@dataclasses.dataclass(frozen=True, kw_only=True)
class Show(TextOptions):
    """Prints the lengths of documents, and some as the model gets them; ⟦…⟧ is the loss mask."""

    documents: Count = 3
    """Number of documents to print of each source, evenly spaced."""
    out: Folder | None = None  # type: ignore[assignment]
    """Folder that keeps the tokenized text; by default nothing is kept."""


@dataclasses.dataclass(frozen=True, kw_only=True)
class Prepare(TextOptions):
    """Tokenizes the text; jdml finetune with the same options then starts without reading it."""


def show(options: Show) -> None:
    model_config = _shape(options)
    window = max_length = max_length_of(options, model_config)
    includes_too_long = bool(options.data) and options.long == "refuse"
    if includes_too_long:  # Also show and count the documents that training would reject.
        max_length = max(window, MOST_MEASURED)
        model_config = dataclasses.replace(model_config, max_seq_len=max_length)
        options = dataclasses.replace(options, long="cut")
    with tempfile.TemporaryDirectory(prefix="jdml-") as temp_dir:
        options = dataclasses.replace(options, out=options.out or Path(temp_dir))
        text = tokenize_dataset(options, model_config, _log, max_length=max_length)
        reports_seq_len = includes_too_long and (
            not is_unset(options.seq_len) or text.longest > window + 1
        )
        seq_len = window if reports_seq_len else None
        parts = (
            show_documents(x, text.tokenizer, options.documents, seq_len=seq_len) for x in text.read
        )
        print("\n\n".join(parts))


def prepare(options: Prepare, words: Sequence[str]) -> None:
    print(tokenize_dataset(options, _shape(options), _log))
    print(f"\nPrepared in {options.prepared or options.out / 'prepared'}.")
    print(f"Train on it: {shlex.join(['jdml', 'finetune', *words])}")


def _shape(options: TextOptions) -> TransformerConfig:
    """Returns the model's configuration, and restricts JAX to the CPU."""
    require_text("jdml data")
    # A training run may be using this machine's accelerators.
    jax.config.update("jax_platforms", "cpu")
    return pretrained_config(options.model)


def _log(line: str) -> None:
    print(line, file=sys.stderr)


def command(arguments: Sequence[str] | None = None) -> None:
    name, *words = (sys.argv[1:] if arguments is None else arguments) or ["--help"]
    if words and not words[0].startswith("-"):
        words.insert(0, "--data")
    start = functools.partial(
        run, prog=f"jdml data {name}", arguments=words, files_of=FinetuneOptions
    )
    if name.lower() == "show":
        start(show, Show)
    elif name.lower() == "prepare":
        start(lambda options: prepare(options, words), Prepare)
    elif name in ("-h", "--help"):
        print(_HELP)
    else:
        print(f"jdml data: expected show or prepare, got {name!r}.", file=sys.stderr)
        sys.exit(USAGE_ERROR)
