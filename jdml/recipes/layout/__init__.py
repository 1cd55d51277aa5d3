"""Divides a recipe's model and batch over the devices, by options.

Reading order: ``options``; ``sizes`` (the mesh that they ask for), ``refusals``, ``automatic`` (the
planner's choice); ``layout``; ``training`` (the step); ``peak`` (the share of the chips' peak).
"""

from jdml.recipes.layout.layout import Layout, choose_layout, start_devices
from jdml.recipes.layout.options import NOT_IN_IDENTITY, LayoutOptions, MeshConfig, PipelineConfig
from jdml.recipes.layout.peak import flops_per_token, peak_flops
from jdml.recipes.layout.sizes import batch_multiple
from jdml.recipes.layout.training import Training

__all__ = [
    "NOT_IN_IDENTITY",
    "Layout",
    "LayoutOptions",
    "MeshConfig",
    "PipelineConfig",
    "Training",
    "batch_multiple",
    "choose_layout",
    "flops_per_token",
    "peak_flops",
    "start_devices",
]
