"""Collects the warnings of a step whose objective may differ from that of one device."""

import warnings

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


def warnings_of(loss_fn, tx=SYNCHRONOUS, mesh=None, params=PARAMS, batch=BATCH, **options):
    """What lowering a step twice warns of."""
    init_state, step = make_step(loss_fn, tx, mesh or mesh_of(data=2), **options)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", UserWarning)
        for _ in range(2):
            step.lower(init_state.abstract(params), batch)
    return [str(x.message) for x in caught if issubclass(x.category, UserWarning)]
