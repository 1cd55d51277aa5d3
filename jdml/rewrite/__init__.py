"""Compiler passes that transform a loss function without changes to the model's code.

Each pass takes a loss function and returns a new one, which traces the original to a jaxpr,
rewrites the jaxpr, and evaluates the result.
"""

from typing import TYPE_CHECKING

from jdml._on_demand import import_on_demand

if TYPE_CHECKING:
    from jdml.compiler.loss_passes.attention.fuse import explain_attention, fuse_attention
    from jdml.compiler.loss_passes.chunking.transform import in_pieces
    from jdml.compiler.loss_passes.precision import mixed_precision
    from jdml.compiler.loss_passes.quantize import quantize_fsdp
    from jdml.compiler.loss_passes.ragged_dot.group import group_ragged_dots
    from jdml.compiler.loss_passes.remat import remat_blocks
    from jdml.compiler.pipeline.automatic.loss import LayerPipeline, pipeline_layers

__all__ = [
    "remat_blocks",
    "in_pieces",
    "fuse_attention",
    "explain_attention",
    "quantize_fsdp",
    "pipeline_layers",
    "LayerPipeline",
    "mixed_precision",
    "group_ragged_dots",
]

import_on_demand(__name__)
