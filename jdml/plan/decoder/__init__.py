"""A closed-form cost model for jdml's built-in Transformer decoder. Start reading at ``case``.

The *tables* are the embedding and the output head.
"""
