"""Low-rank adapters (LoRA) for linear layers, and their file formats.

Reading order: ``layers``, ``targets``, ``lora``, ``tokens``; then the file formats in ``own_model``
(user-defined models) and ``peft`` (jdml's ``Transformer``).
"""

from jdml.models.adapters.layers import LoRA as LoRA
from jdml.models.adapters.lora import TRAINED as TRAINED
from jdml.models.adapters.lora import add_lora as add_lora
from jdml.models.adapters.lora import merge_lora as merge_lora
from jdml.models.adapters.peft import load_adapters as load_adapters
from jdml.models.adapters.peft import save_adapters as save_adapters
