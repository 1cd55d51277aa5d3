"""Works around shardings for which XLA's SPMD partitioner silently computes wrong results.

The partitioner has the following bugs:

- **Spatially sharded convolutions.** Some shardings give wrong results, and others fail to compile.
- **Pooling, padding, slices, updates and reshapes** along a sharded dim, in many ways. ``moves``
  therefore lists the cases that are right.
- **Scatters** with a single index, which XLA can turn into such updates.
- **FFTs** along a sharded dim, which fail at run time on CPUs.

For other operations the results are right, but XLA's program sends or stores too much:

- matmuls on three or more mesh axes whose arrays must be resharded (see ``contractions``), and fp8
  matmuls that sum over ``model``;
- batched gathers and scatters, and scatters with uneven shards (see ``indexing``);
- the gradients of pooling (see ``max_pooling`` and ``mean_pooling``);
- reflected padding and a roll along sharded rows (see ``edges`` and ``rotations``);
- a cumulative sum along sharded rows, which would become a loop (see ``cumulative``);
- every ``top_k`` on CPUs.

The pass partitions the affected operations by hand, which leaves XLA only the data movement::

    y = x @ w                                                    # before
    y = shard_map(lambda x, w: (x @ w)[None], ...)(x, w).sum(0)  # after

The result is mathematically unchanged. Other operations, and matmuls with shardings considered
safe, are left to XLA. A spatially sharded convolution stays sharded, whatever its size, window and
padding, and the devices exchange only the rows at their edges (``halos``).

Terms used in this package:

- A *layout* lists the mesh axes that shard each dim of an array.
- A *partitioning* lists the mesh axes that shard each einsum index of a matmul or convolution.
- The *rows* are the elements of a sharded dim along which a window slides or data moves.

``rewrite`` is the pass over a jaxpr. ``sharding_estimate`` predicts the shardings, ``contractions``
decides which are safe, and ``manual_ops`` builds the replacements. ``tests/one_device/sweep.py``
searches for shardings that give wrong results.

The same pass lets the ``vmap`` over workers handle a ``ragged_dot``, a convolution with one output
channel, a collective with ``axis_index_groups``, and a callback without ``vmap_method``. It also
calls ``jdml.compiler.gradient_passes.grouped_matmuls``, which partitions the matmuls of a mixture
of experts, and ``pallas_kernels``, which runs a model's own kernels on each device's shards.
"""
