"""The defaults of ``jdml finetune``, its frozen weights, and the preparation of text."""
