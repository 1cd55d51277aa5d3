"""Complete pre-training and fine-tuning jobs for a decoder, and their options.

These are the commands ``jdml finetune`` and ``jdml train`` as functions. The fields of the options
are those of the commands, which ``--help all`` describes.
"""

# Both commands have the same stages, each in a folder: parse, resolve, preflight, run and export.
# pipeline.py runs the stages after parse, and explains how to add an option.

import importlib
from types import ModuleType

__all__ = [
    # Fine-tuning
    "finetune",
    # Pre-training
    "pretrain",
    # A command of your own
    "options",
    # Files of options
    "config_file",
]


def __getattr__(name: str) -> ModuleType:
    """Imports a module only when it is needed: ``options`` works without JAX."""
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return importlib.import_module(f"{__name__}.{name}")
