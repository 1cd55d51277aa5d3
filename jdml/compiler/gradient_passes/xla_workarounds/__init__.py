"""Works around shardings for which XLA's SPMD partitioner silently computes wrong results.

The partitioner has the following bugs:

- **Matmuls and convolutions on three or more mesh axes.** If the contracted dim is sharded, XLA
  forms device groups along it, and reshards the smaller operand to the larger one's device order
  within each group. If the result is sharded over the contraction's axis too, XLA assumes that it
  already has the result's device order, so shards end up on the wrong devices. ``x @ w`` is wrong
  for ``x: P(("data", "fsdp"), "model")``, ``w: P("model", "fsdp")`` and a result sharded like
  ``x``, unless a shard of ``x`` is larger than a shard of ``w``. Several rarer shardings are wrong
  too.
- **Grouped or spatially sharded convolutions.** Some shardings give wrong results, and others fail
  to compile. Under the ``vmap`` over workers, every kernel gradient is a grouped convolution.
- **Pooling, padding, slices, updates and reshapes** along a sharded dim, in many ways. ``moves``
  therefore lists the cases that are right.
- **Scatters** whose updates or indices are sharded unevenly.
- **Batched gathers** whose indices are sharded differently from their operand.
- **FFTs** along a sharded dim, which fail at run time on CPUs.

Two more bugs give correct results but send activations between workers or hosts: batched gathers
and scatters under the ``vmap`` over workers (see ``indexing``), and every ``top_k`` on CPUs.
An fp8 matmul that sums over ``model`` would likewise send more than a 16-bit one. Along sharded
rows, reflected padding and a roll would send the whole array (see ``edges`` and ``rotations``), and
a cumulative sum would become a loop over the rows (see ``cumulative``). The gradient of mean
pooling would be stored twice (see ``mean_pooling``).

The pass partitions the affected operations by hand, which leaves XLA only the data movement::

    y = x @ w                                                    # before
    y = shard_map(lambda x, w: (x @ w)[None], ...)(x, w).sum(0)  # after

The result is mathematically unchanged. Other operations, and matmuls with shardings considered
safe, are left to XLA. A spatially sharded convolution stays sharded, whatever its size, window and
padding, and the devices exchange only the rows at their edges (``halos``).

``rewrite`` is the pass over a jaxpr. ``sharding_estimate`` predicts the shardings, ``contractions``
decides which are safe, and ``manual_ops`` builds the replacements. ``tests/one_device/sweep.py``
searches for shardings that give wrong results.

The same pass lets the ``vmap`` over workers handle a ``ragged_dot``, a convolution with one output
channel, a collective with ``axis_index_groups``, and a callback without ``vmap_method``. It also
calls ``jdml.compiler.gradient_passes.grouped_matmuls``, which partitions the matmuls of a mixture
of experts, and ``pallas_kernels``, which runs a model's own kernels on each device's shards.
"""
