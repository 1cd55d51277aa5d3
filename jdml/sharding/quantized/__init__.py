"""Sends FSDP's gathers and reductions of an unchanged model through a codec.

For ``y = x @ w`` and its gradient, with the samples split over n devices::

    y = x @ gather(w)                            # also in the backward pass
    terms = [x[k].T @ dy[k] for k in devices]    # [n, *w.shape]; each term stays on its device
    dw = sum_scattered(terms)

``jdml.sharding.gathered`` does the same for a model that asks for it. Here a step rewrites its
jaxpr after differentiation. Custom derivatives are then plain matmuls, and the analyses of blocks,
of mixed samples and of activations have seen the model as it was written.

Reading order:

1. ``marks``: how a loss tells its step about the codec.
2. ``costs``: which weights are worth gathering, now that it is cheaper.
3. ``layouts``: how the arrays between a stored weight and its matmuls are sharded.
4. ``regions``: what each device computes and sends.
5. ``rewrite``: the pass; ``jdml.sharding.partial_gradients`` keeps the terms of the gradients apart for it.
"""
