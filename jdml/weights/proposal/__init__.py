"""Proposes arguments for ``load`` when a source's tensor names do not match the model's.

The proposal appears in the error message, and is never applied automatically. Where names, shapes
and ``config.json`` leave a choice open, it has ``...`` in place of a value, which ``load`` refuses.

Reading order:

- ``modules``: groups tensors into modules, and modules that repeat across layers into families;
- ``words``: extracts comparable words from module names;
- ``pairing``: pairs the source's modules with the model's, and marks ambiguous pairs;
- ``stacks``, ``fusions``: guess stacked layers and fused tensors, which ``views`` then undoes;
- ``fused_layouts``: looks up whether the parts of a fused tensor alternate;
- ``subtrees``: finds a model that was saved inside a larger tree;
- ``growth``: recognizes a grown vocabulary;
- ``layouts``: infers which tensors must be transposed;
- ``patterns``: builds regular expressions for the pairs;
- ``arguments``: assembles the proposal;
- ``checks``: finds the proposals that would leave out layers, or fail;
- ``advice`` and ``listing``: format the proposal and the tensor names for the error message.
"""
