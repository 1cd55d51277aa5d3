"""``jdml train``: trains a decoder from random weights, on bytes, token files or documents."""

from jdml.recipes.pretrain.options import PretrainOptions
from jdml.recipes.pretrain.recipe import pretrain

__all__ = ["pretrain", "PretrainOptions"]
