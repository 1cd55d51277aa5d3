"""Gradient accumulation that reproduces the results of the full batch.

Averaging the losses of micro-batches is wrong for a masked mean or a contrastive loss. Instead,
this pass traces the loss and its gradient on the full batch, and splits the trace in three::

    # Before (forward pass only)
    loss = (losses(w, x) * mask).sum() / mask.sum()

    # After
    count = mask.sum()                                     # prologue
    for k in range(n):
        total += (losses(w, x[k::n]) * mask[k::n]).sum()   # body
    loss = total / count                                   # epilogue

- The *prologue* runs once, and computes inputs of the body that need no weights, such as mixup or
  the count that scales the gradient.
- The *body* runs once per micro-batch. It contains the equations that treat each example
  independently, apart from sums (see ``jdml.compiler.analysis.batch_splitting``). It generates only
  its own slice of masks and random bits.
- The *epilogue* is the rest, such as a division by a count, pairwise terms, metrics and new state.

If the epilogue's gradient depends on the body's results, an extra forward pass over the
micro-batches runs first, as in GradCache (Gao et al. 2021, arXiv 2101.06983).

A scan or checkpoint runs in the body only as a unit. If it contains a nonlinear function of sums
over the batch, such as the load-balancing loss of a layer of experts, that function is first moved
out of it.

All results are preserved up to the order of summation. If examples mix inside the model, as in
BatchNorm, the split would save little memory. It is then reported as not exact.

``jdml.compiler.analysis.batch_splitting`` defines the form of an array and the split of an
equation. Its chunks are the micro-batches here.

Reading order: ``flow`` analyzes the trace, ``split`` splits it, and ``loops`` runs it. ``search``
is the entry point, and tries ``hoisting`` (with ``regions``) if a scan or checkpoint is in the way.
``averaging_differences`` finds the results that a separate loss for each part would change.
"""
