"""A custom loop restores onto a function, shapes or a state, or starts without a checkpoint."""

import subprocess
import sys

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from flax.training.train_state import TrainState
from jax.sharding import PartitionSpec as P

from jdml.sharding import infer_fsdp, init, make_mesh
from jdml.train import Checkpointer
from tests.support.compiling import child_environment

ON_MESH = {"mesh": {"data": 2, "fsdp": 4}, "specs": infer_fsdp(min_size=8)}
VALUES = np.arange(8, dtype=np.float32)


class Tied(nnx.Module):
    def __init__(self, values=0 * VALUES):
        self.embed = self.head = nnx.Param(jnp.asarray(values))


def create(values=0 * VALUES):
    model = Tied(values)
    return model, nnx.Optimizer(model, optax.sgd(0.1, momentum=0.9), wrt=nnx.Param)


@pytest.fixture(scope="module")
def saved(tmp_path_factory):
    with Checkpointer(tmp_path_factory.mktemp("saved")) as checkpointer:
        checkpointer.save(3, init(lambda: create(VALUES), {"fsdp": 8}, ON_MESH["specs"]), wait=True)
        yield checkpointer


@pytest.mark.parametrize(("where", "shard"), [(ON_MESH, (2,)), ({}, (8,))], ids=["mesh", "device"])
@pytest.mark.parametrize("kind", ["function", "shapes", "state"])
def test_modules_come_back_in_their_layout_and_stay_tied(saved, kind, where, shard):
    given = {"function": create, "shapes": nnx.eval_shape(create), "state": create()}[kind]
    (model, optimizer), _, step = saved.restore(given, **where)
    assert step == 3
    assert model.head is model.embed
    np.testing.assert_array_equal(model.head[...], VALUES)
    for x in jax.tree.leaves((model, optimizer.opt_state)):
        assert x.addressable_data(0).shape == shard


def test_shapes_from_inside_set_mesh_get_its_devices(saved):
    with jax.set_mesh(jax.make_mesh((8,), ("fsdp",))):
        shapes = nnx.eval_shape(lambda: (Tied(jnp.zeros(8, out_sharding=P("fsdp"))),))
        (model,) = saved.restore(shapes).state
    assert model.head[...].addressable_data(0).shape == (1,)
    np.testing.assert_array_equal(model.head[...], VALUES)


def test_a_function_is_only_traced_if_there_is_a_checkpoint(saved):
    calls = []

    def watched():
        jax.debug.callback(lambda: calls.append(1))
        return (Tied(),)

    (model,), _, _ = saved.restore(watched, missing_ok=True, **ON_MESH)
    np.testing.assert_array_equal(model.head[...], VALUES)
    assert not calls


def test_a_first_start_gets_the_initial_state_if_it_asks_for_it(tmp_path):
    with Checkpointer(tmp_path) as checkpointer:
        with pytest.raises(FileNotFoundError, match="no checkpoint; pass missing_ok=True"):
            checkpointer.restore(create)
        state = create()
        assert checkpointer.restore(state, missing_ok=True) == (state, None, 0)
        for given in (lambda: create(VALUES), create(VALUES)):
            (model, _), _, step = checkpointer.restore(given, missing_ok=True, **ON_MESH)
            assert (step, model.head[...].sharding.spec) == (0, P("fsdp"))
            np.testing.assert_array_equal(model.head[...], VALUES)


def test_what_a_first_start_could_not_use_is_refused_at_every_start(saved):
    with pytest.raises(ValueError, match=r"'0/embed' is only a shape\. Pass the function"):
        saved.restore(nnx.eval_shape(create), missing_ok=True)
    with pytest.raises(ValueError, match="mesh= and specs= together"):
        saved.restore(create, mesh={"fsdp": 8})


@pytest.mark.slow
def test_numbers_and_keys_beside_sharded_weights_are_replicated(tmp_path):
    params = init(lambda: {"w": jnp.ones(8)}, *ON_MESH.values())
    state = TrainState.create(apply_fn=None, params=params, tx=optax.sgd(0.1))  # its step is an int
    with Checkpointer(tmp_path) as checkpointer:
        checkpointer.save(5, (state.replace(step=jnp.int32(5)), jax.random.key(7)))
        state, key = checkpointer.restore((state, jax.random.key(0))).state
    assert (state.step, key) == (5, jax.random.key(7))
    assert state.step.sharding == key.sharding == jax.NamedSharding(make_mesh(ON_MESH["mesh"]), P())


@pytest.mark.slow
def test_a_program_that_ends_without_close_finishes_its_last_save(tmp_path):
    program = (
        "import sys, jax, jdml.train\n"
        "jdml.train.Checkpointer(sys.argv[1]).save(1, {'w': jax.numpy.ones(3)})"
    )
    subprocess.run([sys.executable, "-c", program, tmp_path], env=child_environment(), check=True)
    assert Checkpointer(tmp_path, read_only=True).steps() == [1]


def test_a_tied_model_may_have_a_submodule_called_value_as_attention_does(tmp_path):
    with Checkpointer(tmp_path) as saver:
        saver.save(1, nnx.Dict(value=Tied(VALUES)), wait=True)
        model = saver.restore(nnx.Dict(value=Tied())).state
    assert model.value.head is model.value.embed
    np.testing.assert_array_equal(model.value.head[...], VALUES)
