"""Writes a model to ``safetensors`` files that can be read without jdml.

Reading order:

- ``model``: ``jdml.export``, whose arguments are validated in ``options`` and ``checks``;
- ``export``: performs an export, also for ``Trainer.export``;
- ``source_format``: writes the weights with the names, layouts and dtypes of a pretrained source,
  which is the inverse of loading it;
- ``inversion``, ``model_tensors``: find where a tensor's values are in the model; fetch them;
- ``adapters``, ``tied``: merge LoRA adapters for such a source; find the weights that it ties;
- ``dtypes``: converts the floats, and states their dtype in the configuration;
- ``folder``: the destination, and its other files, such as the source's configuration.
"""
