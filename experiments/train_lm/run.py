"""Trains a transformer with compressed gradients, and compares it with an exact run.

This is ``jdml train --compare``; ``--help`` lists the options.
"""

import os
import runpy
from pathlib import Path


def command() -> None:
    from jdml.cli.environment import for_compilation_cache

    os.environ.update(for_compilation_cache(os.environ))  # JAX reads these when it is imported

    from experiments.train_lm.config import Config
    from jdml.cli import train

    train.command(kind=Config)


if __name__ == "__main__":
    runpy.run_path(str(Path(__file__).parents[1] / "start.py"), {"script": __file__}, "__main__")
