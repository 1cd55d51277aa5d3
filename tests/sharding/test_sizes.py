"""Every public helper that takes a mesh takes its sizes too, with the same result."""

import inspect

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import PartitionSpec as P

from jdml import sharding, train

SIZES = {"data": 2, "fsdp": -1}
W, X, SPEC = np.ones((8, 8), np.float32), np.ones((8, 8), np.float32), P("fsdp")
RULES = sharding.infer_fsdp(min_size=1)


def loss_fn(w, x, key):
    return (x @ w).mean(), {}


def placed():
    return sharding.shard(W, sharding.make_mesh(SIZES), SPEC)


def compiled():
    return jax.jit(jnp.sum).lower(placed()).compile()


def constrained(mesh):
    with sharding.use_rules(mesh, sharding.Rules(rows="fsdp")):
        return str(jax.make_jaxpr(lambda x: sharding.constrain(x, "rows", None))(X))


CALLS = {
    "check": lambda mesh: sharding.check(placed(), SPEC, mesh),
    "check_compiled": lambda mesh: sharding.check_compiled(compiled(), mesh, (SPEC,)),
    "collectives": lambda mesh: sharding.collectives(compiled(), mesh=mesh),
    "describe": lambda mesh: sharding.describe(W, mesh, RULES),
    "describe_mesh": sharding.describe_mesh,
    "explain_specs": lambda mesh: sharding.explain_specs(loss_fn, W, X, mesh),
    "global_batch": lambda mesh: sharding.global_batch(X, mesh).sharding,
    "gradient_specs": lambda mesh: sharding.gradient_specs(W, SPEC, 2, mesh),
    "infer_specs": lambda mesh: sharding.infer_specs(loss_fn, W, X, mesh, min_size=1),
    "init": lambda mesh: sharding.init(lambda: W, mesh, RULES).sharding,
    "jit_step": lambda mesh: sharding.jit_step(jnp.sum, mesh).mesh,
    "lower_init": lambda mesh: sharding.lower_init(lambda: W, mesh, RULES).as_text(),
    "optimizer_specs": lambda mesh: sharding.optimizer_specs({"mu": W}, W, SPEC, 1, mesh),
    "overlap": lambda mesh: sharding.overlap(compiled(), mesh),
    "overlap_options": sharding.overlap_options,
    "shard": lambda mesh: sharding.shard(W, mesh, SPEC).sharding,
    "shardings": lambda mesh: sharding.shardings(SPEC, mesh),
    "specs": lambda mesh: sharding.specs(W, mesh, RULES),
    "use_rules": constrained,
    "make_evaluate": lambda mesh: train.make_evaluate(loss_fn, mesh)(placed(), [X]),
    "make_predict": lambda mesh: train.make_predict(jnp.add, mesh)(placed(), [X]).tolist(),
    "make_step": lambda mesh: train.make_step(loss_fn, optax.sgd(1), mesh, None).step.mesh,
}


@pytest.mark.parametrize("name", CALLS)
def test_sizes_stand_for_their_mesh_and_anything_else_is_refused(name):
    assert CALLS[name](SIZES) == CALLS[name](sharding.make_mesh(SIZES))
    with pytest.raises(ValueError, match=rf"{name}\(mesh=\(2, 4\)\): expected sizes.*make_mesh"):
        CALLS[name]((2, 4))


def test_no_helper_is_left_out():
    public = {name: vars(sharding).get(name) for name in sharding.__all__}
    functions = {name: x for name, x in public.items() if inspect.isfunction(x)}
    assert {x for x in functions if "mesh" in inspect.signature(functions[x]).parameters} <= {
        *CALLS
    }
