"""Divides a recipe's model and batch over the devices, by options.

Reading order: ``options``; ``devices``; ``sizes`` (the mesh that they ask for), ``automatic`` (the
planner's choice); ``layout``; ``training`` (the loss).
"""

from jdml import _moved
from jdml.recipes.layout.devices import start_devices as start_devices
from jdml.recipes.layout.layout import DeviceLayout as DeviceLayout
from jdml.recipes.layout.layout import choose_layout as choose_layout
from jdml.recipes.layout.layout import flops_per_token as flops_per_token
from jdml.recipes.layout.layout import peak_flops as peak_flops
from jdml.recipes.layout.options import NOT_IN_IDENTITY as NOT_IN_IDENTITY
from jdml.recipes.layout.options import LayoutOptions as LayoutOptions
from jdml.recipes.layout.options import MeshConfig as MeshConfig
from jdml.recipes.layout.options import PipelineConfig as PipelineConfig
from jdml.recipes.layout.sizes import batch_multiple as batch_multiple
from jdml.recipes.layout.training import Training as Training

_moved.attach(__name__)
