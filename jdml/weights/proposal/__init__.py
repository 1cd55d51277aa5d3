"""Proposes arguments for ``load`` when a source's tensors do not match the model's arrays.

The proposal appears in the error message, and is never applied automatically. It pairs a tensor
with an array only on evidence: equal names, or a shape that is unique on both sides. Otherwise it
has ``...``, which ``load`` refuses, and lists all candidates. In this package, ``old`` belongs to
the source, and ``new`` to the model.

Reading order:

- ``tensors``: describes the tensors of both sides, and groups those of repeated layers;
- ``stacks``, ``fusions``: add the tensors that ``stack=`` and ``split=`` could produce;
- ``layouts``: finds the permutations with which a tensor fits an array;
- ``pairing``: finds the pairs and the candidates;
- ``patterns``: builds regular expressions for them;
- ``arguments``, ``advice``: write the error message.
"""
