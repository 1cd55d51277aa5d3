"""A small problem for the tests of a step's objective."""

import jax
import numpy as np
import optax

from jdml.aggregate import mean_gradients
from jdml.sharding import make_mesh
from jdml.train import make_step

rng = np.random.default_rng(0)
PARAMS = {"w": rng.normal(size=(4, 4)).astype("f4")}
BATCH = {"x": rng.normal(size=(16, 4)).astype("f4"), "mask": (np.arange(16) < 11).astype("f4")}
SYNCHRONOUS = optax.chain(mean_gradients("data"), optax.sgd(1.0))


def mesh_of(**sizes):
    return make_mesh(sizes, devices=jax.devices()[: np.prod([*sizes.values()])])


def lowered_step(loss_fn, tx=SYNCHRONOUS, mesh=None, params=PARAMS, batch=BATCH, **options):
    """Returns a step after its first trace, which checks the objective."""
    init_state, step = make_step(loss_fn, tx, mesh or mesh_of(data=2), **options)
    step.lower(init_state.abstract(params), batch)
    return step


def shares_loss(*arguments, **options):
    """Whether the workers of :func:`lowered_step` compute one loss on the global batch."""
    return bool(lowered_step(*arguments, **options).config.partial_axes)
