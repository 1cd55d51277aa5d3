"""Gives the code around a loss, such as a teacher's forward pass, the passes of the loss itself.

*Outer code* is everything in a step that ``jdml.value_and_grad`` does not differentiate.

Reading order:

1. ``examples`` finds the outer code that works on examples, unlike an optimizer.
   ``lone_products`` tells a network's layers in it from a simulator's matmul.
2. ``selection`` chooses the equations that can move into a loss, and ``merging`` moves them.
3. ``sites`` decides while planning whether each loss gains from that.
4. ``precision`` casts the layers that stay outside.
5. ``inner_batch`` finds where the micro-batches of a step without any loss can start.
"""
