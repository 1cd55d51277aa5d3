"""Writes a model to a ``safetensors`` file that can be read without jdml.

Reading order:

- ``export``: the entry point, whose arguments are in ``options``;
- ``source_format``: writes the weights with the names, layouts and dtypes of a pretrained source,
  which is the inverse of loading it;
- ``folder``: the other files of the folder, such as the source's configuration.
"""
