"""Proposes the arguments of a load whose names do not fit. Only the user applies them.

Reading order:

- ``modules``: the tensors of one layer, and the families that repeat over a model's depth;
- ``words``: what the names of two modules have in common;
- ``pairing``: which module of the source is which of the model, and which pairs are in doubt;
- ``layouts``: which tensors are transposed or split;
- ``patterns``: regular expressions for these pairs;
- ``arguments``: the whole proposal;
- ``advice``: its text in an error, after the ``listing`` of both sides.
"""
