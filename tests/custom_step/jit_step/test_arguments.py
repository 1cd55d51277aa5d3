"""``jit_step`` takes shapes in ``lower``, and shards several networks and their copies."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from jax.sharding import PartitionSpec as P

from jdml.sharding import infer_fsdp, jit_step, make_mesh

MESH = {"fsdp": 8}
X = np.random.default_rng(0).normal(size=(16, 8)).astype(np.float32)


def test_shapes_lower_to_the_program_of_arrays():
    def train_step(w, x, key, rate):
        return w - rate * x.T @ (x @ w), jax.random.key_data(key)

    args = X.T, X, jax.random.key(0), 0.1
    step = jit_step(train_step, MESH, P(None, "fsdp"))
    lowered = step.lower(*jax.eval_shape(lambda: args))
    assert lowered.as_text() == jit_step(train_step, MESH, P(None, "fsdp")).lower(*args).as_text()
    assert step(*args)[0].sharding.spec == P(None, "fsdp")


@pytest.mark.slow
@pytest.mark.parametrize("sets_mesh", [False, True])
def test_abstract_nnx_objects_are_lowered(sets_mesh):
    def create():
        model = nnx.Sequential(
            nnx.Linear(8, 32, rngs=nnx.Rngs(0)), nnx.Dropout(0.1, rngs=nnx.Rngs(1))
        )
        return model, nnx.Optimizer(model, optax.adam(0.1), wrt=nnx.Param)

    def train_step(model, optimizer, x):
        optimizer.update(model, nnx.grad(lambda model: model(x).mean())(model))

    mesh = make_mesh(MESH)
    with jax.set_mesh(mesh if sets_mesh else None):
        step = jit_step(train_step, mesh, infer_fsdp(min_size=64), donate=True)
        compiled = step.lower(*nnx.eval_shape(create), X).compile()
    sharded = [x for x in jax.tree.leaves(compiled.output_shardings) if any(x.spec)]
    assert len(sharded) == 3  # the kernel and its two moments


@pytest.mark.slow
@pytest.mark.parametrize("returns_target", [False, True])
@pytest.mark.parametrize("pair", [lambda a, b: (a, b), lambda a, b: {"policy": a, "critic": b}])
def test_a_target_ensemble_gets_the_specs_of_its_network(pair, returns_target):
    def train_step(policy, critic, target, x):
        def loss(params):
            action = jnp.tanh(x @ policy["params"]["w"] + policy["params"]["b"])
            return jnp.mean((action @ params["w"] - action @ target["w"]) ** 2)

        updates, opt_state = tx.update(jax.grad(loss)(critic["params"]), critic["opt"])
        critic = {"params": optax.apply_updates(critic["params"], updates), "opt": opt_state}
        average = optax.incremental_update(critic["params"], target, 0.5)
        return critic, average if returns_target else None

    tx, params = optax.sgd(0.1, momentum=0.9), {"w": np.stack([X, -X])}
    policy, critic = (
        {"params": {"w": X.T, "b": X[:, 0]}},
        {"params": params, "opt": tx.init(params)},
    )
    args = policy, critic, {"w": params["w"] / 2}, X
    spec = P(None, None, "fsdp")
    step = jit_step(train_step, MESH, pair({"w": P(None, "fsdp"), "b": P()}, {"w": spec}))
    found = [x.spec for x in jax.tree.leaves(step.lower(*args).compile().input_shardings)]
    assert found.count(spec) == 3
    assert P(None, "fsdp") in found
    for a, b in zip(*map(jax.tree.leaves, (step(*args), jax.jit(train_step)(*args))), strict=True):
        np.testing.assert_allclose(a, b, atol=1e-5)  # float32 sums in another order


def list_input_specs(step, *args):
    return [x.spec for x in jax.tree.leaves(step.lower(*args).compile().input_shardings)]


def test_the_specs_apply_to_a_step_without_layers():
    params, layout = {"b": X[0], "w": X}, {"b": P(), "w": P(None, "fsdp")}
    step = jit_step(lambda *pair: jax.tree.map(jnp.subtract, *pair), MESH, layout)
    assert list_input_specs(step, params, params) == 2 * list(layout.values())


def test_an_ensemble_that_is_only_read_is_told_from_a_batch():
    ensemble, spec = {"w": np.ones((16, 8, 8), "f4")}, P(None, None, "fsdp")
    step = jit_step(lambda x, ensemble: (x @ ensemble["w"]).mean(), MESH, {"w": spec})
    assert list_input_specs(step, X, ensemble) == [P("fsdp"), spec]
