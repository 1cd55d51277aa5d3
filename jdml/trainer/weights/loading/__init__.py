"""Reads weights from runs and files into a model's shards. Reading order:

- ``source``: what a source offers; ``files`` and ``runs`` are the two kinds, and ``opening``
  chooses one;
- ``frozen``: the loaded frozen weights that a run keeps beside its checkpoints;
- ``matching``: which tensor fills which array, and what does not fit; ``doubts``: what fits, but
  is probably wrong;
- ``loader``: one load, for a ``Trainer`` or for ``jdml.load``, which is in ``model``.
"""
