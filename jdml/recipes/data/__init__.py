"""The training data of ``jdml train`` and ``jdml finetune``."""
