"""Reorders a traced step so that the gradient exchange overlaps with the backward pass on GPUs.

XLA's GPU scheduler works backwards from the end of a program, and schedules last the collectives
that depend on the most other collectives. All all-reduces therefore follow all of FSDP's
reduce-scatters, and all all-gathers of a compression codec follow all of its all-to-alls. No matmul
is left to overlap with them. This pass splits the backward pass into *rounds*, each of which
computes a few gradients, and separates the rounds with optimization barriers (``|``)::

    before: grad3, grad2, grad1, psum(grad3), psum(grad2), psum(grad1)
    after:  grad3, grad2, psum(grad3) | grad1, psum(grad2), psum(grad1)

The arithmetic, the gradient buckets and the random keys do not change. A step with side effects,
such as prints or callbacks, keeps its order.

Scanned layers have no such rounds, so ``scans`` moves their reductions into the next iteration.

Reading order:

1. ``backward`` assigns the gradients to rounds.
2. ``exchanges`` assigns each collective of the Optax chain to the round after its operands'.
3. ``combining`` merges the small collectives of a round.
4. ``barriers`` makes each round wait for the collectives of the previous round.
5. ``layer_reductions`` finds the reductions in a scan's body, and ``scans`` runs them in the loop
   of ``delayed_loop``.
6. ``layer_exchanges`` first moves a codec's exchange into that body, with ``layer_slices``.
7. ``layer_updates`` also moves the optimizer's update there, for ``make_step(in_backward=)``.

``regions`` splits a ``shard_map``, which is called a *region* here, for all of them.
"""
