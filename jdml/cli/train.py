"""``jdml train``: trains a decoder from random weights."""

import functools
from collections.abc import Sequence

from jdml.recipes.options import run
from jdml.recipes.parse import option_names
from jdml.recipes.parse.overrides import Entry, Overrides
from jdml.recipes.parse.unset import auto_default, is_unset
from jdml.recipes.pretrain import PretrainOptions, pretrain
from jdml.recipes.pretrain.options import base_model

_SIZES = {("model", name) for name in ("num_layers", "embed_dim", "num_heads", "mlp_dim")}


def command(
    arguments: Sequence[str] | None = None, kind: type[PretrainOptions] = PretrainOptions
) -> None:
    """Parses the options, and runs the recipe; ``kind`` may give them other defaults."""
    amend = functools.partial(with_model, kind=kind)
    run(pretrain, kind, prog="jdml train", arguments=arguments, amend=amend)


def with_model(given: Overrides, kind: type[PretrainOptions] = PretrainOptions) -> Overrides:
    """Adds the model config of ``--preset`` or ``--published`` as defaults for ``--model.*``.

    An entry's ``place`` is its location in a config file, and is empty for a command-line option.
    """
    given = dict(given)
    # On the command line, --model.vocab-size means --vocab-size. In a run's config file, it only
    # records the vocabulary size of the data.
    if ("model", "vocab_size") in given and not given["model", "vocab_size"].place:
        size, other = given.pop(("model", "vocab_size")), given.get(("vocab_size",))
        option_names.check_same(size, other if other and not other.place else None)
        given["vocab_size",] = size
    preset, published = (given.get((name,), Entry(None)) for name in ("preset", "published"))
    shape = base_model(preset.value, published.value)
    if shape is None:
        return given
    source = preset if preset.value else published
    # A different model named on the command line has no effect if a config file sets all sizes.
    is_new = not source.place and source.value != source.replaces
    if is_new and all(key in given and given[key].place for key in _SIZES):
        raise ValueError(
            f"{source.name} {source.value} has no effect, because --config sets the model's shape; "
            "remove the section model from the file."
        )
    length = min(kind.seq_len, shape.max_seq_len)
    length = auto_default(length) if length != kind.seq_len and is_unset(kind.seq_len) else length
    return {("model",): Entry(shape), ("seq_len",): Entry(length)} | given
