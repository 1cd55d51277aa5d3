"""Attention that never stores all scores. ``jdml.models.attention`` lists its public names.

In context-parallel attention, a *chunk* is a range of consecutive positions. A device's shard is
one chunk, or an early and a late chunk in zig-zag order (``order.py``). A *tile* is the range of a
chunk whose scores are computed at once.
"""

# Reading order: blocks (scores in tiles), mask, order (the positions on each device), ring,
# gathered, ulysses, unsharded, context_parallel (the public functions). The kernels are in splash
# for TPUs, and in cudnn, documents and fused for GPUs; backends chooses one, after its trial. The
# replacements for JAX and Flax are in drop_in, which builds on the modules whole, derivatives,
# implementations, masked_kernels, bias, strips and visible.
