"""A decoder-only transformer in Flax NNX, with its training loss and text generation.

A *stack* is a group of layers with the same submodules and shapes. Their parameters are stacked
along a leading dim, in the order of the model. Consecutive layers of one stack form a *run*, and a
repeating pattern of runs is a *period*.

Reading order: ``config`` (with ``variants`` and ``stacks``), ``decoder``, ``depth``, ``block``
(with ``attention``, ``delta``, ``mlp``, ``experts``, ``layers``), ``generation``, ``objective``,
``parts``.
"""

from jdml.models.transformer import presets as presets
from jdml.models.transformer.config import TransformerConfig as TransformerConfig
from jdml.models.transformer.decoder import Block as Block
from jdml.models.transformer.decoder import Cache as Cache
from jdml.models.transformer.decoder import Transformer as Transformer
from jdml.models.transformer.generation import generate as generate
from jdml.models.transformer.generation import stream as stream
from jdml.models.transformer.objective import training_loss as training_loss
from jdml.models.transformer.parts import PipelineParts as PipelineParts
from jdml.models.transformer.parts import pipeline_parts as pipeline_parts
