"""The options are those of ``jdml finetune``."""

from jdml.recipes.finetune import FinetuneOptions

Config = FinetuneOptions
