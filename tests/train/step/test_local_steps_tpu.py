"""Local steps, compiled ahead of time for TPUs, have no collective between rounds."""

import importlib.util

import jax
import optax
import pytest

from jdml.aggregate import average_params
from jdml.communicate.codecs import int8
from jdml.sharding import collectives, make_mesh
from jdml.train import make_step
from tests.train.weighted_regression import PARAMS, SGD, batch_at, loss_fn

pytestmark = [
    pytest.mark.tpu_compile,
    pytest.mark.skipif(importlib.util.find_spec("libtpu") is None, reason="libtpu not installed"),
]


def test_every_collective_between_workers_is_in_the_round():
    from jax.experimental import topologies

    devices = topologies.get_topology_desc(platform="tpu", topology_name="v5e:2x2").devices
    mesh = make_mesh({"data": 2, "fsdp": 2}, devices=devices)
    tx = optax.chain(SGD, average_params("data", 500, codec=int8()))
    init_state, step = make_step(
        loss_fn, tx, mesh, batch_axes=("fsdp",), skip_not_finite=True, local_steps=True
    )
    where = jax.NamedSharding(mesh, jax.P(("data", "fsdp")))
    batch = jax.tree.map(
        lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=where), batch_at(0)
    )
    listed = collectives(step.lower(init_state.abstract(PARAMS), batch).compile(), mesh)
    assert {c.branches for c in listed if "data" in c.axes} == {(("average_params", 1),)}
