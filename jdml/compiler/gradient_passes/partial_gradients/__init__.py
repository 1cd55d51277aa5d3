"""Keeps gradients unreduced for as long as possible, so that each crosses the network only once.

A weight's gradient is a sum over the examples. If the batch is sharded over n devices, each device
computes a *partial gradient*, and XLA all-reduces them immediately. Any linear operation on the
gradient can be applied to the partial gradients (*partials*) instead::

    # Before: one all-reduce per micro-batch.
    for x, dy in micro_batches:
        dw += x.T @ dy

    # After: partials has the shape [n, *w.shape], and entry k stays on device k.
    for x, dy in micro_batches:
        partials += stack([x[k].T @ dy[k] for k in devices])
    dw = partials.sum(0)

The partials of an array ``x`` thus have the shape ``[n, *x.shape]``, with one partial sum per
device, and ``partials.sum(0) == x``. A *source* is a sum across devices, such as the matmul for a
weight gradient, that can be computed as partials directly.

Each device accumulates locally over micro-batches, pipeline stages, scan iterations and the uses of
a tied weight. The single reduction is exact, is quantized by FSDP's codec, or is left to the
distributed training method in the Optax chain.

The passes rewrite a jaxpr after differentiation and rely only on linearity, so they preserve values
up to rounding. Partials are reduced before any nonlinear or unknown operation. That, or a wrong
estimate of a sharding, only costs communication.

Reading order:

1. ``arrays`` stores, creates and sums partials.
2. ``linear`` decides which operations can be applied to partials.
3. ``sources`` finds the sums over the batch, and computes their partials. ``kernels`` first
   exposes those inside fused attention.
4. ``flow`` decides where partials are reduced.
5. ``rewrite`` retraces a jaxpr with partials in it.
6. ``passes`` has the entry points for the training step.
"""
