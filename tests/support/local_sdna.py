"""A local solver for CoCoA that can be exact, as the references need."""

import dataclasses

import jax.numpy as jnp

from jdml.optimize.dual.sdna import ascend_blocks


@dataclasses.dataclass(frozen=True)
class LocalSDNA:
    """SDNA with ``passes`` passes over the worker's samples, in blocks of ``block`` samples.

    If a worker has at most ``block`` samples, this solves its subproblem exactly.
    """

    block: int = 32
    passes: int = 1

    def __call__(self, loss, samples, weight, alpha, u, seed, sigma):
        scaled = samples._replace(scale=sigma * samples.scale, q=sigma * samples.q)
        n, size = len(alpha), min(self.block, len(alpha))
        # Each of the ceil(n / size) rows indexes one block. The last block wraps around.
        order = jnp.resize(jnp.arange(n), (-(-n // size), size))
        order = jnp.tile(order, (self.passes, 1))
        new_alpha, new_u = ascend_blocks(loss, scaled, weight, alpha, u, order)
        return new_alpha - alpha, (new_u - u) / sigma
