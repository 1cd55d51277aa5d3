"""Shards the model and batch of ``jdml train`` and ``jdml finetune`` according to the options.

Reading order: ``options``; ``devices``; ``sizes`` (the mesh that they ask for), ``automatic`` (the
planner's choice); ``layout``; ``training`` (the loss).
"""

from jdml.recipes.layout.layout import DeviceLayout
from jdml.recipes.layout.options import LayoutOptions, MeshConfig, PipelineConfig

__all__ = [
    # Not in the reference: types of arguments and results, errors, and what pages mention
    "DeviceLayout",
    "LayoutOptions",
    "MeshConfig",
    "PipelineConfig",
]
