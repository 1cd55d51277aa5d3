"""Loads and saves models in Hugging Face's format.

Reading order: ``load`` and ``save``; ``families`` (fields and tensors of each) and ``../stored``
(the mapping of parameters to tensors); ``quantized_shapes`` and ``read_shards`` (filling the
parameters); ``from_hf_config`` and ``to_hf_config``; ``folder`` and ``safetensors`` (files);
``staging`` and ``companions`` (replacing an earlier model); ``tokenizer`` and ``conversations``.
"""

from jdml.models.pretrained.load import load_pretrained as load_pretrained
from jdml.models.pretrained.load import pretrained_config as pretrained_config
from jdml.models.pretrained.save import check_export as check_export
from jdml.models.pretrained.save import save_pretrained as save_pretrained
from jdml.models.pretrained.text_generation import write_text as write_text
from jdml.models.pretrained.tokenizer import Conversation as Conversation
from jdml.models.pretrained.tokenizer import Tokenizer as Tokenizer
from jdml.models.pretrained.tokenizer import load_tokenizer as load_tokenizer
