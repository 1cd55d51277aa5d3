"""Shards a model without annotations, from the graph of its loss (``jdml.tracing``).

Reading order:

1. ``placement``: where weights and activations lie between operations.
2. ``costs``: the bytes that it takes to move one of them.
3. ``division``: the cheapest layout for each matmul, convolution and look-up, with an example.
4. ``activations`` and ``insert``: the constraints that make XLA use these layouts.
5. ``choose``: which classes the axis ``model`` splits, and which dim of a weight ``fsdp`` splits.
6. ``traffic``: what a step needs to send, what it sends, and which work stays undivided.
7. ``step``: how ``make_step`` and ``jit_step`` run all this, and warn.
8. ``infer`` and ``explain``: the public functions.
"""
