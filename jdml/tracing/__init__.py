"""Walks, evaluates and rebuilds jaxprs, for the compiler and for the models and methods below it.

The modules, in reading order:

- ``primitives`` classifies JAX's primitives, and ``linearity`` lists those that are linear.
- ``dim_links`` says which dims of an equation correspond, by the rules in ``dim_rules``.
- ``constant_folding`` applies primitives to NumPy arrays at trace time.
- ``walk``, ``dataflow`` and ``interpret`` traverse, analyze and evaluate a jaxpr.
- ``inlining`` flattens nested jaxprs, and ``shared_segments`` traces equal layers once.
- ``origins`` relates results to arguments, and ``signature`` compares equations.
- ``custom_derivatives`` traces the rules of a ``custom_jvp`` or ``custom_vjp``.
- ``call`` traces a function, and ``trace_cache`` reuses a trace.
- ``scopes`` names the parts of a jaxpr that a pass must recognize.
- ``nan_origins`` tracks which operation made each NaN or infinity.
- ``pytree_key_usage`` tests whether a function reads the keys of a pytree.
"""
