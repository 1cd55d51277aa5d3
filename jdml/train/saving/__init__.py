"""Checkpointing: folders, metadata, arrays and checksums. Start reading at ``checkpointer``.

- A *record* is the JSON metadata file of a checkpoint.
- An *entry* of an Optax chain is the state of one of its transformations, which is a NamedTuple.
"""
