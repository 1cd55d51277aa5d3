"""``jdml data show`` and ``jdml data prepare``: the text of ``jdml finetune``, without training."""

import dataclasses
import functools
import shlex
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

import jax

from jdml.models import pretrained_config
from jdml.recipes.finetune import FinetuneOptions
from jdml.recipes.options import MISTYPED, Count, Folder, run
from jdml.recipes.text import Text, TextOptions, prepared_text, require_text
from jdml.train.data import show_documents

_HELP = """usage: jdml data show|prepare [PATH …] [OPTIONS]

  show      print documents as the model gets them, with the tokens that have a loss
  prepare   tokenise the text ahead of a run, for example on a machine without accelerators

PATH … is short for --data PATH …; jdml data show --help lists the options."""


@dataclasses.dataclass(frozen=True, kw_only=True)
class Show(TextOptions):
    """Prints documents as jdml finetune gives them to the model; ⟦these⟧ tokens have a loss."""

    documents: Count = 3
    """Number of documents to print of each source, evenly spaced."""
    out: Folder | None = None  # type: ignore[assignment]
    """Folder of a run, which keeps the tokenised text; by default nothing is kept."""


@dataclasses.dataclass(frozen=True, kw_only=True)
class Prepare(TextOptions):
    """Tokenises the text; jdml finetune with the same options then starts without reading it."""


def show(options: Show) -> None:
    with tempfile.TemporaryDirectory(prefix="jdml-") as place:
        text = _text(dataclasses.replace(options, out=options.out or Path(place)))
        parts = (show_documents(part, text.tokenizer, options.documents) for part in text.read)
        print("\n\n".join(parts))


def prepare(options: Prepare, words: Sequence[str]) -> None:
    print(_text(options))
    print(f"\nPrepared in {options.prepared or options.out / 'prepared'}.")
    print(f"Train on it: {shlex.join(['jdml', 'finetune', *words])}")


def _text(options: TextOptions) -> Text:
    require_text("jdml data")
    jax.config.update("jax_platforms", "cpu")  # a run may have this machine's accelerators
    return prepared_text(
        options, pretrained_config(options.model), functools.partial(print, file=sys.stderr)
    )


def command(arguments: Sequence[str] | None = None) -> None:
    name, *words = (sys.argv[1:] if arguments is None else arguments) or ["--help"]
    if words and not words[0].startswith("-"):
        words.insert(0, "--data")
    start = functools.partial(
        run, prog=f"jdml data {name}", arguments=words, files_of=FinetuneOptions
    )
    if name == "show":
        start(show, Show)
    elif name == "prepare":
        start(lambda options: prepare(options, words), Prepare)
    elif name in ("-h", "--help"):
        print(_HELP)
    else:
        print(f"jdml data: expected show or prepare, got {name!r}.", file=sys.stderr)
        sys.exit(MISTYPED)
