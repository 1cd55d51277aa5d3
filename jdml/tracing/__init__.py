"""Tools for analyzing and rebuilding jaxprs, shared by jdml's compiler passes and planners.

Nothing here depends on the choice of a mesh. The modules, in reading order:

- ``primitives`` classifies JAX's primitives, and ``ragged`` describes ragged matmuls.
- ``linearity`` lists the primitives that are linear.
- ``walk``, ``dataflow`` and ``interpret`` traverse, analyze and evaluate a jaxpr.
- ``inlining`` and ``flat_program`` flatten nested jaxprs into one list of equations.
- ``origins`` relates results to arguments, and ``signature`` compares equations.
- ``symbolic_arrays`` records arrays as expression graphs, in which equal expressions are one node.
- ``custom_derivatives`` traces the rules of a ``custom_jvp`` or ``custom_vjp``.
- ``pallas_grids`` finds the axes of a Pallas kernel's grid that can be split.
- ``graph`` defines a dataflow graph that groups the dims that must be sharded together.
  ``graph_rules`` builds that graph, and ``batch_dims`` marks the dims that index examples.
  ``drawn_samples`` finds random arrays that are sharded like the batch.
  ``capacity_dims`` finds the buffers of experts with a capacity limit.
- ``row_wise`` tests whether an equation treats each row separately, and ``expert_regions`` groups
  such equations with the grouped matmuls around them.
- ``call`` traces a function, ``trace`` also builds its graph, and ``trace_cache`` reuses a trace.
- ``mixing`` and ``batch_size_dependence`` detect results that change when the batch is split.
- ``batch_splitting`` evaluates a jaxpr one chunk of the batch at a time, with unchanged results.
- ``residuals`` estimates what the forward pass saves for the backward pass. ``repeated_layers`` and
  ``remat_blocks`` find the layers of a model.
- ``precision_sensitivity`` finds positions and angles, which must not be rounded to 16 bits.
- ``nan_origins`` tracks which operation made each NaN or infinity.
- ``pytree_key_usage`` tests whether a function reads the keys of a pytree.
"""
