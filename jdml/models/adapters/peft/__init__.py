"""Adapters in PEFT's format: ``adapter_config.json`` and ``adapter_model.safetensors``.

Reading order: ``names`` (PEFT's names for the layers), ``save``, ``load``.
"""

from jdml.models.adapters.peft.load import load_adapters as load_adapters
from jdml.models.adapters.peft.names import CONFIG as CONFIG
from jdml.models.adapters.peft.names import TENSORS as TENSORS
from jdml.models.adapters.peft.save import save_adapters as save_adapters
