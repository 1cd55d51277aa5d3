"""``jdml finetune``: fine-tunes a pretrained model."""

from collections.abc import Sequence

from jdml.recipes.finetune import FinetuneOptions, finetune
from jdml.recipes.options import run


def command(arguments: Sequence[str] | None = None) -> None:
    """Parses the options, and runs the recipe."""
    run(finetune, FinetuneOptions, prog="jdml finetune", arguments=arguments)
