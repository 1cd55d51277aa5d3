"""``jdml finetune``: trains adapters or all weights of a pretrained decoder on documents."""

from jdml.recipes.finetune.options import FinetuneOptions
from jdml.recipes.finetune.recipe import finetune

__all__ = ["finetune", "FinetuneOptions"]
