"""``jdml.load`` inside ``create`` gives the state that plain Flax builds from the same weights."""

import gc
import weakref

import jax
import jax.numpy as jnp
import numpy as np
import optax
import orbax.checkpoint as ocp
import pytest
from flax import nnx
from flax.errors import TraceContextError
from flax.training.train_state import TrainState
from jax.sharding import PartitionSpec as P
from safetensors.numpy import save_file

import jdml
from jdml.aggregate import consensus_admm
from jdml.train import Checkpointer
from tests.custom_step.programs import SGD, WIDTH, assert_close, initializer, normal

pytestmark = pytest.mark.slow

BATCH = normal(16, WIDTH)
KERNEL = normal(WIDTH, WIDTH, seed=1) / 16
MEAN = normal(WIDTH, seed=2)
TENSORS = {"body/kernel": KERNEL, "mean": MEAN}
MESH = {"data": 2, "fsdp": 4}
OUTER_RNGS = nnx.Rngs(0)


class Net(nnx.Module):
    def __init__(self):
        rngs = nnx.Rngs(0)
        self.body = nnx.Linear(WIDTH, WIDTH, use_bias=False, kernel_init=initializer, rngs=rngs)
        self.head = nnx.Linear(WIDTH, 2, use_bias=False, rngs=rngs)
        self.dropout = nnx.Dropout(0.5, rngs=rngs)
        self.mean = nnx.BatchStat(jnp.zeros(WIDTH))

    def __call__(self, x):
        return self.head(self.dropout(self.body(x) - self.mean[...]))


def pretrained():
    model = Net()
    model.body.kernel[...] = KERNEL
    model.mean[...] = MEAN
    return model


def load(create=Net, source=TENSORS, **options):
    return jdml.load(create, source, skip="head", **options)


def make_state(model, tx=SGD):
    return model, nnx.Optimizer(model, tx, wrt=nnx.Param), nnx.clone(model)


def train_step(model, optimizer, average, x):
    optimizer.update(model, jdml.grad(lambda model: (model(x) ** 2).mean())(model))
    new, old = nnx.state(model, nnx.Param), nnx.state(average, nnx.Param)
    nnx.update(average, optax.incremental_update(new, old, 0.1))


def from_pytorch_file(folder):
    save_file({"body.weight": KERNEL.T.copy(), "mean": MEAN}, folder / "model.safetensors")
    return lambda: load(source=folder, rename={".weight": "/kernel"}, transpose="kernel")


def from_orbax(folder):
    with ocp.StandardCheckpointer() as saver:
        saver.save(folder / "saved", {"body": {"kernel": KERNEL}, "mean": MEAN})
    return lambda: load(source=folder / "saved")


def from_a_run_without_its_frozen_weights(folder):
    def loss_fn(model, x):
        return model(x).mean()

    trainer = jdml.Trainer(pretrained(), loss_fn, optax.sgd(0), BATCH, frozen="body", mesh=MESH)
    trainer.fit([BATCH], folder, 1)
    return lambda: jdml.load(load, folder)


def from_a_traced_model(_):
    return lambda: load(source=load())


def into_an_existing_model(_):
    model = Net()
    return lambda: load(model)


def into_shapes(_):
    source = pretrained()
    return lambda: jdml.load(nnx.eval_shape(Net), source)


def grown(_):
    def create():
        model = pretrained()
        model.body.kernel[:100] = 0
        return model

    return lambda: load(create, TENSORS | {"body/kernel": KERNEL[:100]}, grow="body")


def concatenated(_):
    halves = dict(zip("ab", np.split(KERNEL, 2), strict=True))

    def create():
        def rename(old):
            return "half" if old == name else None

        loaded = {}
        for name in halves:  # Each load must see its own value of `name`.
            shapes = {"half": jnp.zeros_like(halves[name])}
            loaded[name] = jdml.load(shapes, halves, rename=rename)["half"]
        model = jdml.load(Net, {"mean": MEAN}, missing_ok=True)
        model.body.kernel[...] = jnp.concatenate([loaded["a"], loaded["b"]])
        return model

    return create


def inside_jit(_):
    return nnx.jit(lambda: load())


@pytest.mark.parametrize(
    "prepare",
    [
        from_pytorch_file,
        from_orbax,
        from_a_run_without_its_frozen_weights,
        from_a_traced_model,
        into_an_existing_model,
        into_shapes,
        grown,
        concatenated,
        inside_jit,
    ],
)
@pytest.mark.parametrize("mesh", [MESH, {"batch": 2, "tp": 4}], ids=["fsdp", "renamed"])
@pytest.mark.each_value
def test_the_state_starts_from_the_loaded_weights(prepare, mesh, tmp_path):
    load_model = prepare(tmp_path)
    tx = optax.contrib.schedule_free_sgd(0.1)  # Its state starts as a copy of the weights.
    step = jdml.jit(train_step, mesh=mesh, donate_argnums=(0, 1, 2))
    state = step.init(lambda: make_state(load_model(), tx), BATCH)
    assert state[0].body.kernel[...].addressable_data(0).size == KERNEL.size // 4
    expected = make_state(pretrained(), tx)
    assert_close(state, expected, 1e-6)
    step(*state, BATCH)
    nnx.jit(train_step)(*expected, BATCH)
    assert_close(state, expected)


@pytest.mark.parametrize("workers", [None, "data"])
def test_a_resume_reads_only_the_checkpoint(workers, tmp_path):
    load_model = from_pytorch_file(tmp_path)
    tx = consensus_admm(SGD, "data", rho=0.1, from_consensus=True) if workers else SGD

    def create():
        return make_state(load_model(), tx)

    step = jdml.jit(train_step, mesh=MESH, workers=workers)
    with Checkpointer(tmp_path / "run") as saver:
        state, _, _ = step.restore(saver, create, BATCH)
        assert_close(step.consensus(state)[:1], [pretrained()], 1e-6)
        step(*state, BATCH)
        saver.save(1, state)
        (tmp_path / "model.safetensors").unlink()
        assert_close(step.restore(saver, create, BATCH).state, state, 0)
    if workers:
        with pytest.raises(ValueError, match="has a leading dim of 2 workers"):
            load(step.abstract_state(create, BATCH)[0])


def test_a_train_state_gets_its_step_and_the_source_is_released():
    def create():
        return TrainState.create(apply_fn=None, params={"w": jnp.zeros_like(KERNEL)}, tx=SGD)

    @jdml.jit(mesh=MESH)
    def step(state, x):
        return state.apply_gradients(grads=jdml.grad(lambda p: (x @ p["w"]).mean())(state.params))

    sources = [create().apply_gradients(grads={"w": KERNEL})]
    state = step.init(lambda: jdml.load(create, sources[0]), BATCH)
    assert_close([state], [sources[0].replace(step=jnp.int32(1))], 0)
    weights = weakref.ref(sources.pop().params["w"])
    gc.collect()
    assert weights() is None


@pytest.mark.parametrize("make_mesh", [lambda: MESH, lambda: jax.make_mesh((2, 4), tuple(MESH))])
def test_given_specs_and_the_shardings_of_an_abstract_state_are_kept(make_mesh):
    mesh = make_mesh()
    spec = P("data", "fsdp")
    specs = {"body": {"kernel": spec}, "head": {"kernel": P()}}

    def create():
        return make_state(load(mesh=mesh, specs=nnx.State(specs)))

    step = jdml.jit(train_step, mesh=mesh)
    kernel = step.init(create, BATCH)[0].body.kernel[...]
    assert kernel.sharding.spec == spec
    model = jdml.load(step.abstract_state(create, BATCH)[0], pretrained())
    assert model.body.kernel[...].sharding == kernel.sharding
    assert_close([model], [pretrained()], 0)
    with pytest.warns(UserWarning, match="its mesh= and specs= have no effect"):
        jdml.jit(train_step, mesh={"data": 8}).init(create, BATCH)


def drops_the_result():
    model = Net()
    load(model)
    return model


@pytest.mark.parametrize(
    ("load_model", "message"),
    [
        (drops_the_result, "does not use the result of jdml.load at .*test_loading.py"),
        (lambda: nnx.cond(True, load, load), "cannot be read inside a JAX transformation"),
        (lambda: jdml.load(Net, TENSORS), "1 missing .* head/kernel"),
        (lambda: nnx.Linear(2, 2, rngs=OUTER_RNGS), "Create such objects inside it"),
        (lambda: nnx.Rngs(int(jax.random.bits(jax.random.key(0)))), "Compute that value outside"),
        (lambda: load(nnx.eval_shape(Net)), "only shapes for head/kernel"),
    ],
)
def test_mistakes_are_refused(load_model, message):
    with pytest.raises((ValueError, TypeError, TraceContextError), match=message):
        jdml.jit(train_step, mesh=MESH).init(lambda: make_state(load_model()), BATCH)


def test_a_function_that_loads_also_works_elsewhere():
    trainer = jdml.Trainer(load, lambda model, x: model(x).mean(), SGD, BATCH, mesh=MESH)
    assert_close([trainer.model], [pretrained()], 1e-6)
    assert nnx.eval_shape(lambda: load(source="nowhere")).body.kernel.shape == KERNEL.shape
    with pytest.raises(ValueError, match="cannot be read inside a JAX transformation"):
        nnx.jit(load)()
