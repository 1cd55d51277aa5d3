"""Trains a transformer with compressed gradients, and compares it with an exact run.

This is ``jdml train --compare``; ``--help`` lists the options.
"""

import signal
import sys
from pathlib import Path

if __name__ == "__main__":
    signal.signal(signal.SIGINT, signal.SIG_DFL)  # no traceback for Ctrl-C in the imports
    sys.path.insert(0, str(Path(__file__).parents[2]))  # the repository's root

    from experiments.train_lm.config import Config
    from jdml.cli.train import command

    command(kind=Config)
