"""Fine-tunes a pretrained language model, with compressed gradients between the workers.

This is ``jdml finetune``; ``--help`` lists the options.
"""

import sys
from pathlib import Path

if __name__ == "__main__":
    sys.path.insert(0, str(Path(__file__).parents[2]))  # the repository's root

    from jdml.cli.main import main

    main(["finetune", *sys.argv[1:]])
