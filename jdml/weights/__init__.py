"""Loads pretrained or saved weights into a model, and exports a model's weights.

``import jdml`` provides :func:`jdml.load` and :func:`export`. The Trainer has both as methods.

A *source* is what the weights are loaded from: a checkpoint, a set of ``safetensors`` files, or a
tree of arrays. ``export(like=source)`` writes a model in the format of a source.
"""

from typing import TYPE_CHECKING

from jdml._on_demand import import_on_demand

if TYPE_CHECKING:
    from jdml.weights.exporting.model import export
    from jdml.weights.loading.model import load

__all__ = [
    "export",
    # Not in the reference here, because jdml.trainer lists it
    "load",
]

import_on_demand(__name__)
