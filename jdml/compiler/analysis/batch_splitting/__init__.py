"""Evaluates a jaxpr one chunk of the batch at a time, with the results of the full batch.

Gradient accumulation, pipelining and the chunking of large arrays are built on this package::

    # Before
    total = (tanh(x @ w) * bernoulli(key, 0.9, shape)).sum()
    # After, for chunk k of n. Only the chunk's rows of the mask are generated.
    partial_k = (tanh(x[k::n] @ w) * bernoulli(key, 0.9, shape)[k::n]).sum()

The *form* of an array says what a chunk holds of it: a slice (``SplitDim``, like ``x``), a partial
sum, maximum or minimum (``PartialReduction``, like ``total``), or the full array (None, like
``w``). A *split* of an equation gives the forms of its operands and results, and a function that
computes one chunk.

Control flow forces some arrays to have the same form, such as a loop's carry before and after an
iteration, or the results of two branches. Those arrays have the same *slot*, an index into a shared
list of forms.

The function is traced only once, on full arrays, so ``len(x)``, example indices and random bits
keep their full-batch values. Only the order of summation changes. An equation without a rule, such
as an unknown primitive, gets no split and must run on full arrays.

Reading order:

1. ``forms``: the definitions of forms and splits.
2. ``rules``, ``indexing`` (with ``index_evaluator``), ``random_ops``, ``partitioned_kernels``: the
   valid splits of each primitive.
3. ``analysis`` chooses a split for each equation, and ``program`` runs them for one chunk.
4. ``bodies`` and ``control_flow``: calls, loops and branches.
5. ``derivatives``: custom derivatives. ``nonlinear_rules`` finds the rules that need a weight's
   full gradient, and ``deferred_rules`` separates them from the per-chunk computation.
6. ``relations``, ``relation_rules`` and ``parts`` prove with the same rules that a function which
   is traced on a part of the batch gives the results of the whole.
"""
