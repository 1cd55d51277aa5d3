"""Loads pretrained or saved weights into a model, and exports a model's weights.

``import jdml`` provides both functions. The Trainer has methods of the same names.
"""

from jdml.weights.exporting.model import export
from jdml.weights.loading.model import load

__all__ = ["load", "export"]
