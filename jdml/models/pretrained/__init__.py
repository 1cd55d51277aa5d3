"""Loads and saves models in Hugging Face's format.

Reading order:

1. ``load`` and ``save``: the entry points.
2. ``families``: the configuration fields and tensors of each architecture. They map parameters to
   tensors with ``jdml.weight_files.tensor_layout``.
3. ``quantized_shapes``, ``read_quantized`` and ``jdml.weight_files.read_shards``: creating and
   filling the sharded parameters.
4. ``from_hf_config`` and ``to_hf_config``: converting ``config.json``.
5. ``folder`` and ``gguf_file``: reading checkpoint files.
6. ``companions`` and ``jdml.weight_files.staging``: replacing an earlier export.
7. ``tokenizer``, ``conversations`` and ``answers``: tokenization and loss masks.
"""

from jdml.models.pretrained.load import load_pretrained as load_pretrained
from jdml.models.pretrained.load import pretrained_config as pretrained_config
from jdml.models.pretrained.save import check_export as check_export
from jdml.models.pretrained.save import save_pretrained as save_pretrained
from jdml.models.pretrained.text_generation import write_text as write_text
from jdml.models.pretrained.tokenizer import Conversation as Conversation
from jdml.models.pretrained.tokenizer import Tokenizer as Tokenizer
from jdml.models.pretrained.tokenizer import load_tokenizer as load_tokenizer
