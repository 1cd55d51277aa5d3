"""Rows that the devices do not divide give one device's result, and send no more than jax.jit."""

import jax
import numpy as np
import pytest
from jax.sharding import PartitionSpec as P

from benchmarks.zoo.sparse import graph_network
from jdml.sharding import make_mesh
from tests.compiler.entry_points import (
    InJit,
    InTrainer,
    Setup,
    make_loss,
    measure_costs,
    train_in_jax,
)

pytestmark = pytest.mark.slow

MODELS = {
    "nodes": lambda: graph_network(1025, 2048),
    "edges": lambda: graph_network(1024, 2049),
    "both": lambda: graph_network(1025, 2049),
}


def count_plain_bytes(model):
    """Returns the bytes that data parallelism sends under ``jax.jit``."""
    mesh = make_mesh({"data": 4}, devices=jax.devices()[:4])
    replicated = jax.NamedSharding(mesh, P())
    by_rows = jax.NamedSharding(mesh, P("data"))
    batch = jax.tree.map(lambda x: replicated if len(x) % 4 else by_rows, model.batch)
    step = jax.jit(
        jax.value_and_grad(make_loss(model)),
        in_shardings=(replicated, batch),
        out_shardings=replicated,
    )
    return measure_costs(step.lower(model.shapes, model.batch).compile(), mesh)["sent"]


@pytest.mark.parametrize(
    ("uneven", "axis", "entry_point"),
    [
        ("nodes", "data", InJit),
        ("nodes", "fsdp", InTrainer),
        ("edges", "data", InTrainer),
        ("both", "data", InJit),
    ],
)
def test_uneven_rows_cost_no_more_than_under_jax_jit(uneven, axis, entry_point):
    model = MODELS[uneven]()
    setup = Setup({axis: 4})
    entry = entry_point(model, setup)
    sent = measure_costs(entry.lowered.compile(), entry.mesh)["sent"]
    # On CPUs, FSDP all-reduces each gradient like data parallelism, and also gathers the weights.
    gathered = sum(4 * x.size for x in jax.tree.leaves(model.shapes)) if axis == "fsdp" else 0
    # If neither size is even, jax.jit replicates all work, so the next even graph is the bound.
    plain_model = graph_network(1028, 2052) if uneven == "both" else model
    assert sent <= 1.001 * count_plain_bytes(plain_model) + gathered  # jdml also sums a few scalars
    expected = train_in_jax(model, setup)
    for weight, reference in zip(*map(jax.tree.leaves, (entry.train(), expected)), strict=True):
        np.testing.assert_allclose(weight, reference, atol=1e-5)  # sums in another order
