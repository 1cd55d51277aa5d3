"""``jdml train``: trains a decoder from random weights, on bytes, token files or documents."""

from jdml.recipes.pretrain.options import PretrainOptions as PretrainOptions
from jdml.recipes.pretrain.recipe import pretrain as pretrain
