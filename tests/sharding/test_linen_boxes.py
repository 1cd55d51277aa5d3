"""A Linen ``DenseGeneral`` with a partitioned kernel runs while a mesh is current."""

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import PartitionSpec as P

import jdml
from jdml.aggregate import average_params
from jdml.sharding import Rules, init, jit_step, make_mesh
from tests.support.sharded import assert_split

X = np.random.default_rng(0).normal(size=(16, 8)).astype(np.float32)


@pytest.mark.slow
@pytest.mark.parametrize("engine", ["jit_step", "workers"])
@pytest.mark.parametrize(
    ("partition", "name"), [(nn.with_partitioning, "fsdp"), (nn.with_logical_partitioning, "embed")]
)
def test_a_kernel_of_three_dims_trains_like_one_device(partition, name, engine):
    kernel_init = partition(nn.initializers.normal(1.0), (name, None, None))
    layer = nn.DenseGeneral((2, 4), kernel_init=kernel_init, use_bias=False)

    def create():
        return layer.init(jax.random.key(0), X)

    def loss(variables, x, key=None):
        return jnp.square(layer.apply(variables, x)).mean()

    def train_step(variables, x):
        return jax.tree.map(jnp.subtract, variables, jax.grad(loss)(variables, x))

    def constrained_step(variables, x):  # A bare spec needs the current mesh.
        return train_step(variables, jax.lax.with_sharding_constraint(x, P("data")))

    mesh, rules, unbox = (
        make_mesh({"data": 2, "fsdp": 4}),
        Rules(embed="fsdp"),
        nn.Partitioned.unbox,
    )
    if engine == "jit_step":
        with jax.set_mesh(mesh):
            variables = init(create, mesh, rules)
        found = jit_step(constrained_step, mesh, rules)(variables, X)
        assert_split(found, "fsdp")
    else:
        tx = optax.chain(optax.sgd(1.0), average_params("data", 1))
        trainer = jdml.Trainer(create, loss, tx, X, mesh=mesh)
        trainer.step(X)
        found = trainer.model
    expected = jax.jit(train_step)(create(), X)
    np.testing.assert_allclose(
        *jax.tree.leaves((found, expected)), atol=1e-5
    )  # another order of sums
    assert nn.Partitioned.unbox is unbox
