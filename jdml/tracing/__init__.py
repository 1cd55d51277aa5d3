"""Reads and rebuilds traced programs (jaxprs). It knows no mesh.

Reading order:

1. ``primitives``: the table that says what each of JAX's primitives does.
2. ``walk``, ``flow`` and ``interpret``: visiting and rebuilding a jaxpr, its data flow, and
   evaluating it. ``origins``: where its results come from. ``signature``: which parts are equal.
   ``custom_rules``: the passes of a custom derivative.
3. ``graph``: the arrays of a traced function, and the classes of dims that are split together.
4. ``operations``: what each kind of operation adds to that graph.
5. ``samples``: which dims number the samples. ``mixing``: whether a loss mixes them.
6. ``call`` traces a function, and ``trace`` also builds its graph.
7. ``residuals``: what the backward pass keeps. ``repeats`` and ``blocks``: where the layers lie.
8. ``rows``: computing a trace in parts of its rows. ``growth``: what the batch's size changes.
9. ``positions``: the angles and positions, which must not be rounded.
"""
