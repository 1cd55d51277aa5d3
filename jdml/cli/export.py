"""``jdml export``: writes a trained model in Hugging Face's format.

The source is a training run, a folder of LoRA adapters, or an island store: the shared folder or
bucket through which independent machines train one model.
"""

import dataclasses
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Literal

import jax

from jdml.recipes.export.exporter import export
from jdml.recipes.export.load import ModelChoice
from jdml.recipes.options import Folder, run
from jdml.recipes.parse.fields import POSITIONAL
from jdml.runtime.printable import printable


@dataclasses.dataclass(frozen=True)
class Config(ModelChoice):
    """Writes a trained model in Hugging Face's format, also while its training is running."""

    folder: Annotated[Path, POSITIONAL]
    """Folder of a run of jdml train or jdml finetune, or of adapters; or a store of islands."""
    out: Folder = Path("runs/export")
    """A new or empty folder, or that of an earlier export. Adapters are merged into the model,
    and also saved in its adapters/."""
    dtype: Literal["base", "float32", "bfloat16", "float16"] | None = None
    """Dtype of the saved model; by default as the run itself would save it."""


def main(config: Config) -> None:
    """Writes the model, and prints which step it holds."""
    jax.config.update("jax_platforms", "cpu")  # The run may be using this machine's accelerators.
    for note in export(config.folder, config.out, config, config.dtype):
        print(printable(note), file=sys.stderr)
    print(f"The model is in {config.out}")


def command(arguments: Sequence[str] | None = None) -> None:
    """Parses the arguments, and runs the command."""
    run(main, Config, prog="jdml export", arguments=arguments)
