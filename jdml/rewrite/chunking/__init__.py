"""Computes huge arrays, such as logits and scores, in a recomputed loop over their rows.

Nothing here recognizes attention or a loss. Sizes choose the equations, and the proofs of
``jdml.tracing.batch_splitting`` say whether their rows are independent. AutoChunk (Zhao et al., 2024) does the
like for inference.

Reading order: ``regions`` chooses the equations, ``proved`` proves them, ``loop`` runs them,
``scope`` puts the loop in their place, and ``cut`` does this for a whole function.
"""
