"""Keeps a step away from the layouts for which XLA's partitioner computes wrong numbers.

The partitioner of JAX 0.10 and 0.12 has these faults, and reports none of them:

- **Matmuls and convolutions on three or more mesh axes.** If the contracted dim is split, XLA forms
  groups of devices along it, and moves the smaller operand to the larger one's order of devices
  within a group. If the result is split along the contraction's axis too, XLA takes it to be in the
  result's own order, so the shards end up on the wrong devices. ``x @ w`` is wrong for
  ``x: P(("data", "fsdp"), "model")``, ``w: P("model", "fsdp")`` and a result like ``x``, unless a
  shard of ``x`` is larger than one of ``w``. Several rarer layouts are wrong too.
- **Convolutions with groups, or split by height or width.** Some layouts give wrong numbers, and
  others fail to compile. ``vmap`` over workers gives every kernel's gradient groups.
- **Batched gathers** whose indices are split in another way than their operand.
- **FFTs** along a split dim, which fail on CPUs when they run.

Two more faults give right numbers, but send activations between workers or hosts: batched gathers
and scatters under the ``vmap`` over workers (``indexing``), and on CPUs every ``top_k``.

``rewrite`` is the pass over a jaxpr. It takes the layouts from ``estimate``. ``contractions``
decides which layouts XLA may handle, and ``manual`` computes the others in a ``shard_map``, where
XLA only has to move arrays. ``tests/one_device/sweep.py`` searches for wrong layouts.

A convolution stays split by height or width, with a halo exchange, if its padding keeps the size up
to the stride, as ``"SAME"`` does. Otherwise that dim is gathered.

The same pass lets the ``vmap`` over workers map a ``ragged_dot``, a convolution with one output
channel, a collective with ``axis_index_groups``, and a callback without ``vmap_method``. It also
divides the ragged matmuls of ``jdml.rewrite.group_ragged_dots`` among the devices.
"""
