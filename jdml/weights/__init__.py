"""Loads pretrained or saved weights into a model, and exports a model's weights.

``import jdml`` provides :func:`jdml.load` and :func:`export`. The Trainer has both as methods.
"""

from jdml.weights.exporting.model import export
from jdml.weights.loading.model import load

__all__ = [
    "export",
    # Not in the reference here, because jdml.trainer lists it
    "load",
]
