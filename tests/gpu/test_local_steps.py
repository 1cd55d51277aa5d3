"""Between rounds, local steps of a decoder send nothing from one node to the other."""

import optax

from jdml.aggregate import average_params
from jdml.plan import Layout
from jdml.sharding import collectives
from tests.gpu.programs import ADAM, compile_quickly, decoder_step


def test_every_collective_between_workers_is_in_the_round():
    tx = optax.chain(ADAM, average_params("data", 500))
    options = {"local_steps": True, "skip_not_finite": True}
    lowered, mesh = decoder_step(Layout(data=2, fsdp=8), tx, packed=True, step=options)
    listed = collectives(compile_quickly(lowered), mesh)
    assert {c.branches for c in listed if "data" in c.axes} == {(("average_params", 1),)}
