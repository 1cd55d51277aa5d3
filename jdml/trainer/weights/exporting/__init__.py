"""Writes a model to a ``safetensors`` file, which programs without jdml read. Reading order:

- ``export``: one export, under the model's own names or like a source;
- ``like``: which array or tensor goes under each of a source's names, the inverse of a load;
- ``folder``: the other files of the folder, such as the source's configuration.
"""
