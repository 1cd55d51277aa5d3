"""What a jaxpr says about dims, examples and layers. Nothing here depends on the choice of a mesh.

The modules, in reading order:

- ``graph`` defines a dataflow graph that groups the dims that must be sharded together.
  ``graph_rules`` builds that graph, and ``trace`` does so for a function.
- ``batch_dims`` marks the dims that index examples. ``drawn_samples`` finds random arrays that are
  sharded like the batch, and ``capacity_dims`` the buffers of experts with a capacity limit.
- ``ragged`` describes ragged matmuls, and ``pallas_grids`` the axes of a kernel that can be split.
- ``row_wise`` tests whether an equation treats each row separately, and ``expert_regions`` groups
  such equations with the grouped matmuls around them.
- ``batch_splitting`` evaluates a jaxpr one chunk of the batch at a time, with unchanged results.
  It also proves whether a function on the parts of a batch gives the results of the whole.
- ``residuals`` estimates what the forward pass saves for the backward pass. ``repeated_layers`` and
  ``remat_blocks`` find the layers of a model. ``live_code`` removes what a loss never reads.
- ``flat_program`` flattens nested jaxprs, and unrolls their scans.
- ``symbolic_arrays`` records arrays as expression graphs, in which equal expressions are one node.
- ``precision_sensitivity`` finds positions and angles, which must not be rounded to 16 bits.
"""
