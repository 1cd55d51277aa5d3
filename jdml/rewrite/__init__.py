"""Compiler passes that transform a loss function without changes to the model's code.

Each pass takes a loss function and returns a new one, which traces the original to a jaxpr,
rewrites the jaxpr, and evaluates the result.
"""

from jdml.rewrite.attention import explain_attention, fuse_attention
from jdml.rewrite.chunking.transform import in_pieces
from jdml.rewrite.precision import mixed_precision
from jdml.rewrite.quantize import quantize_fsdp
from jdml.rewrite.ragged.group import group_ragged_dots
from jdml.rewrite.remat import remat_blocks, remat_options
from jdml.rewrite.stages.loss import LayerPipeline, pipeline_layers

__all__ = [
    "remat_blocks",
    "remat_options",
    "in_pieces",
    "fuse_attention",
    "explain_attention",
    "quantize_fsdp",
    "pipeline_layers",
    "LayerPipeline",
    "mixed_precision",
    "group_ragged_dots",
]
