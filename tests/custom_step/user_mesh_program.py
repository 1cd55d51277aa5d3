"""Trains on the user's own mesh in two processes, each of which passes its own examples."""

import sys

import jax
import optax
from flax import nnx

import jdml

jax.config.update("jax_num_cpu_devices", 2)
rank, _ = jdml.initialize()

from jdml.aggregate import mean_gradients  # noqa: E402
from jdml.sharding import to_host  # noqa: E402
from jdml.train import Checkpointer  # noqa: E402
from tests.custom_step import mesh_programs as programs  # noqa: E402
from tests.custom_step.programs import assert_close  # noqa: E402


def train(style, workers):
    expected = programs.train_plainly()
    mesh = programs.make_mesh(axis_type=programs.STYLES[style])
    tx = optax.chain(mean_gradients(workers), programs.SGD) if workers else programs.SGD
    examples = programs.X[rank::2]

    def create():
        model, optimizer = programs.create(programs.make_projection(style, mesh), "tp", tx=tx)
        model.rngs = nnx.Rngs(0)
        return model, optimizer

    with jax.set_mesh(mesh), Checkpointer(f"{sys.argv[1]}/{style}{workers}") as saver:
        for number in (1, 2):
            step = jdml.jit(programs.train_step, workers=workers, donate_argnums=(0, 1))
            state = step.restore(saver, create, examples).state
            step(*state, examples)
            saver.save(number, state)
        model, _ = step.consensus(state)
        assert model.up[...].sharding.mesh == mesh
        weights = to_host(nnx.state(model, nnx.Param))
    assert_close([weights], [expected])


train("shard_map", None)
train("out_sharding", None)
train("out_sharding", "batch")
