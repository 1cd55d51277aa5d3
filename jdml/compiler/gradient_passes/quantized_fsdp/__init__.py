"""Quantizes FSDP's weight all-gathers and gradient reduce-scatters, without model changes.

With the batch sharded over n devices, the pass rewrites a matmul and its gradient::

    # Before: XLA inserts exact collectives.
    y = x @ w
    dw = x.T @ dy
    # After
    y = x @ codec.gather(w)                       # also in the backward pass
    partials = [x[k].T @ dy[k] for k in devices]  # [n, *w.shape]; each stays on its device
    dw = codec.sum_scattered(partials)

Values change only by the codec's rounding, and the stored weights stay exact. Weights that the pass
cannot handle keep XLA's exact collectives, and it warns if a codec that the user requested is
unused.

``jdml.sharding.operations.gathered`` does the same for models that call it explicitly. Here the
training step rewrites its jaxpr after differentiation. By then custom derivatives are plain
matmuls, and the analyses of layers, example mixing and activations have seen the unmodified model.

A *mark* is an identity primitive with which ``quantize_fsdp`` tags each weight and its gradient.

Reading order:

1. ``marks``: tags weights so that the step can find them and their codec.
2. ``costs``: decides which weights to gather, given that quantized gathers are cheaper.
3. ``layouts``: tracks the sharding between a stored weight and its matmuls.
4. ``codec_collectives``: implements the quantized all-gather and reduce-scatter.
5. ``rewrite``: the pass. It uses ``jdml.compiler.gradient_passes.partial_gradients`` to keep
   gradients unreduced.
"""
