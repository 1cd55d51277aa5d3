"""Saves memory by computing huge arrays, such as logits and attention scores, in chunks.

::

    # Before: stores logits of shape [tokens, vocabulary].
    losses = logsumexp(x @ table, axis=-1)
    # After: only one chunk of the logits exists at a time, in both passes.
    losses = join(lax.map(checkpoint(lambda c: logsumexp(c @ table, axis=-1)), split(x)))

The pass does not pattern-match attention or loss functions. It selects equations by array size, and
``jdml.compiler.analysis.batch_splitting`` proves that the chunks are independent. Values, gradients
and random bits are preserved up to rounding. Without a proof, the array is left unchunked and
reported. AutoChunk (Zhao et al., 2024) takes a similar approach for inference.

A *region* is a matmul with a huge result, plus the equations that consume it. The pass splits that
result along one dim into equal *slices*. The *form* of an array says what one slice holds of it, as
in ``batch_splitting``.

Reading order:

1. ``regions`` selects the equations to chunk.
2. ``chunked_region`` proves that they can be split, and evaluates one slice.
3. ``loop`` builds the loop over the chunks.
4. ``editable_jaxpr`` substitutes the loop for the equations.
5. ``slice_hoisting`` removes a common obstacle, ``logits[:, :-1]``.
6. ``transform`` applies these steps to an entire function.
"""
