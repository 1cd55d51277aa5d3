"""Replaces the attention in a traced loss with fused attention, where provably equivalent.

::

    # Before: stores an array of shape [batch, heads, queries, keys].
    out = softmax(where(causal & is_real_key, scale * q @ k.T, -1e9)) @ v
    # After (schematically): stores neither the scores nor the dense mask.
    out = fused_attention(q, k, v, scale, causal=True, key_mask=is_real_key)

Outputs and gradients are preserved up to rounding, even for queries whose keys are all masked.
Attention that cannot be proved equivalent is left unchanged and reported with the reason.

Terms used in this package:

- An integer *label* identifies a dim of the scores. It is the index of that dim in the result of
  ``q @ k.T``.
- The *fill value* is the large negative number that masks a logit.
- The *sources* of a mask are the small arrays that it is built from, such as positions, padding or
  segment ids.
- A *chunk* of a constant array is a range of its indices along one dim.

Reading order:

1. ``fuse`` has the public functions, and ``fusion_pass`` walks the jaxpr.
2. ``scores`` tracks a matmul's result through the softmax, and ``dim_labels`` tracks its dims.
3. ``jdml.compiler.analysis.symbolic_arrays`` records how arrays are computed. ``constants``
   evaluates those that do not depend on the inputs. ``constant_chunks`` computes a few of their
   columns, and ``diagonals`` proves that these determine the others.
4. ``matching`` checks the two matmuls, and ``logits`` the operations between them.
   ``upcasts`` finds their dtype. ``cudnn_calls`` matches a direct call of cuDNN instead.
   ``repeated_keys`` finds key and value heads that are copies of each other.
5. ``mask_views`` splits a mask into conditions, which ``masks`` and ``bands`` classify.
6. ``replacement`` builds the new equation. ``mask_expressions`` recomputes the mask from the arrays
   that ``mask_operands`` passes in. ``unfused_fallback`` corrects queries where a kernel differs.
7. ``report`` lists what was fused, and why the rest was not.
"""
