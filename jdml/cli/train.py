"""``jdml train``: trains a decoder from random weights."""

import argparse
import sys
from collections.abc import Sequence

from jdml.recipes.config_file import read_config
from jdml.recipes.options import MISTYPED, run
from jdml.recipes.pretrain import PretrainOptions, pretrain
from jdml.recipes.pretrain.options import base_model

_SIZES = {("model", name) for name in ("num_layers", "embed_dim", "num_heads", "mlp_dim")}


def command(
    arguments: Sequence[str] | None = None, kind: type[PretrainOptions] = PretrainOptions
) -> None:
    """Parses the options, and runs the recipe; ``kind`` may give them other defaults."""
    words = list(sys.argv[1:] if arguments is None else arguments)
    run(pretrain, kind, default=_defaults(kind, words), prog="jdml train", arguments=words)


def _defaults(kind: type[PretrainOptions], words: list[str]) -> PretrainOptions | None:
    """Options with the shape of ``--preset`` or ``--published``, which ``--model.*`` changes."""
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    parser.add_argument("--config", action="append", nargs="?", default=[])
    parser.add_argument("--preset", nargs="?")
    parser.add_argument("--published", nargs="?")
    given = parser.parse_known_args(words)[0]
    try:
        in_files = {k: x.value for f in given.config if f for k, x in read_config(kind, f).items()}
        for name in ("preset", "published"):
            value = getattr(given, name)
            if value not in (None, in_files.get((name,))) and in_files.keys() >= _SIZES:
                print(
                    f"--{name} {value} has no effect, because --config sets the model's shape; "
                    "remove the section model from the file.",
                    file=sys.stderr,
                )
                sys.exit(MISTYPED)
        shape = base_model(
            given.preset or in_files.get(("preset",)),
            given.published or in_files.get(("published",)),
        )
        if shape is None:
            return None
        return kind(model=shape, seq_len=min(kind.seq_len, shape.max_seq_len))
    except (ValueError, OSError, ImportError, AttributeError):
        return None  # the parser or the recipe reports the same error, in one line
