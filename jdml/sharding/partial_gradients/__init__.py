"""Keeps a gradient as *terms*, one for each device, so that it crosses the network only once.

A weight's gradient is a sum over the samples. With these split over n devices::

    dw = x.T @ dy                                # XLA all-reduces it at once
    terms = [x[k].T @ dy[k] for k in devices]    # [n, *w.shape]; each term stays on its device

Whatever is linear in ``dw`` can be applied to each term instead. A device therefore adds up its own
terms over micro-batches, stages, the iterations of a scan and the uses of a tied weight. Their sum
is sent once: exactly, through FSDP's codec, or by the chain of the workers.

The passes rewrite a jaxpr after differentiation. They rest on linearity alone, so a wrong estimate
of a layout, or an operation that they do not know, costs bytes but changes no value.

Reading order:

1. ``arrays``: how terms are stored, made of a whole array, and summed.
2. ``linear``: the operations that terms can pass.
3. ``sources``: the operations that sum over the samples, and the terms of each.
4. ``flow``: how far terms travel before they are summed.
5. ``rewrite``: traces a jaxpr again, with terms in it.
6. ``passes``: what a step calls.
"""
