"""Shards the model and batch of ``jdml train`` and ``jdml finetune`` according to the options.

Reading order: ``options``; ``devices``; ``sizes`` (the mesh that they ask for), ``automatic`` (the
planner's choice); ``layout``; ``training`` (the loss).
"""

from jdml._deprecation.names import serve_deprecated
from jdml.recipes.layout.layout import DeviceLayout
from jdml.recipes.layout.options import LayoutOptions, MeshConfig, PipelineConfig
from jdml.recipes.layout.training import Training

__all__ = [
    # Not in the reference: types of arguments and results, errors, and what pages mention
    "DeviceLayout",
    "LayoutOptions",
    "MeshConfig",
    "PipelineConfig",
    "Training",
    # Not in the reference: deprecated
    "Layout",
    "NOT_IN_IDENTITY",
    "batch_multiple",
    "choose_layout",
    "flops_per_token",
    "peak_flops",
    "start_devices",
]

serve_deprecated(__name__)
