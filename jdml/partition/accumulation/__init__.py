"""Micro-batches with the result of the whole batch, whatever the loss.

The loss is traced on the whole batch, and its trace is cut in three:

- *before*: what needs no weights, such as mixup and counts. It runs once.
- the *trunk*: what is proved to treat each sample alone, up to sums (``jdml.tracing.batch_splitting``). It
  runs for each micro-batch, and computes its own rows of masks and random bits.
- the *tail*: the rest, such as a division by a count, pairs of samples, metrics, new state.

If the gradient of the tail depends on the trunk's results, a forward pass of the trunk comes first,
as in GradCache (Gao et al. 2021, arXiv 2101.06983).

Reading order: ``flow``, ``cut``, ``loops``. ``differences`` is for losses that are not cut.
"""
