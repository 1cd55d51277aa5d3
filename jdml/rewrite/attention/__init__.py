"""Replaces the attention in a traced loss by fused attention, where both are provably the same.

Reading order:

1. ``fuse`` has the public functions, and ``search`` the pass over a jaxpr.
2. ``scores`` follows the result of a matmul through the softmax, with ``labels`` for its dims.
3. ``formulas`` records how all other arrays are computed, and ``constants`` evaluates some.
4. ``proof`` checks the two matmuls, and ``logits`` what lies between them. ``cudnn_calls`` reads a
   call of cuDNN instead.
5. ``views`` splits a mask into factors, which ``masks`` and ``bands`` sort for the kernels.
6. ``replacement`` builds the new equation. It computes the mask by ``expressions``, from arrays
   that ``frames`` brings to it. ``own_rows`` covers the queries for which a kernel may differ.
7. ``report`` says what was replaced, and why the rest was not.
"""

from jdml.rewrite.attention.fuse import explain_attention as explain_attention
from jdml.rewrite.attention.fuse import fuse_attention as fuse_attention
