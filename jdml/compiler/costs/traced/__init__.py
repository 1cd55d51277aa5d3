"""A cost model for arbitrary loss functions, based on their jaxpr. Start reading at ``case``.

*Residuals* are the arrays that the forward pass saves for the backward pass. A *group* is one
block, or all blocks in a scan's body; its blocks get their checkpoints together.
``jdml.compiler.costs`` defines blocks and segments, and ``jdml.compiler.pipeline`` defines ticks.
"""
