"""Extends the optimizations of a loss, such as micro-batches, to the code around it.

*Outer code* is everything in a step that ``jdml.value_and_grad`` does not differentiate, such as
a teacher's forward pass. The compiler's passes see only losses, so it moves into one if it can.

Reading order:

1. ``examples`` finds the outer code that works on examples, unlike an optimizer.
   ``lone_products`` tells a network's layers in it from a simulator's matmul.
2. ``selection`` chooses the equations that can move into a loss, and ``merging`` moves them.
3. ``sites`` decides while planning whether each loss gains from that.
4. ``precision`` casts the layers that stay outside.
5. ``inner_batch`` finds where the micro-batches of a step without any loss can start.
"""
