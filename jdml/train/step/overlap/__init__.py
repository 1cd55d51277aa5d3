"""Orders a traced step so that the exchange of the gradients overlaps the backward pass.

XLA's scheduler for GPUs works from the end of a program, and places the collectives last that
depend on the most other collectives. Thus all all-reduces follow all of FSDP's reduce-scatters, and
all all-gathers of a codec follow all its all-to-alls. No matmul is then left to run beside them.

Reading order:

1. ``backward`` divides the backward pass into rounds, each of which computes a few gradients.
2. ``exchanges`` gives each collective of the Optax chain the round after that of its operands.
3. ``joined`` lets the small collectives of a round share one.
4. ``barriers`` keeps a round from beginning before the exchanges of the previous one have ended.

The arithmetic, the buckets and the random keys do not change.
"""
