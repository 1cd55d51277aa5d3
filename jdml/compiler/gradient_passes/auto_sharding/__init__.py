"""Automatic sharding for models without sharding annotations.

This package analyzes the dataflow graph of a loss (``jdml.compiler.analysis``) to choose a
``PartitionSpec`` for each weight, and to insert sharding constraints on the activations so that XLA
picks cheap collectives.

Terms used in this package:

- A *dimension group* is a set of array dimensions that must be sharded together, such as the hidden
  dimension in both kernels of an MLP and in the activation between them. A ``DimId`` identifies it.
- A *contraction* is a matmul, a convolution or an embedding lookup.
- A *batch axis* is a mesh axis that shards the batch (``data``, ``fsdp``, ``expert``). A *model
  axis* shards weights but not the batch (tensor parallelism).
- A *layout* maps each batch axis to the dimension group that it shards, so an empty layout is
  replicated over those axes. An array has a *default layout* between operations, and a *compute
  layout* while a contraction runs.

Reading order:

1. ``placement``: the default layout of each weight and activation.
2. ``costs``: the bytes sent to reshard one array.
3. ``partitioning``: the cheapest compute layout for each contraction, with an example. ``experts``
   finds the experts of a mixture for it.
4. ``activations``, ``insert`` and ``constraint_writer``: the constraints for these layouts.
   ``expert_copies``: the rewrite for a layout with more devices than experts.
   ``model_gathers``: the operations that run on arrays gathered over the model axes.
   ``own_rows``: the lookups that need no constraints.
5. ``positions``: the extension that shards each example over ``seq``. ``residual_stream`` and
   ``sequence_parallel``: the extension that shards activations between tensor-parallel matmuls.
6. ``weight_sharding``: the choice of weight specs over the ``model``, ``fsdp`` and ``expert`` axes.
7. ``traffic`` and ``shared_buffers``: diagnostics for wasted communication, memory and computation.
8. ``infer`` and ``explain``: the public functions.
"""
