"""Programs for the Explicit axes of ``jax.make_mesh`` train, and keep working on the results."""

import contextlib

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from jax.sharding import AbstractMesh, AxisType, NamedSharding
from jax.sharding import PartitionSpec as P

from jdml.aggregate import average_params, mean_gradients
from jdml.sharding import Rules, check, collectives, infer_fsdp, init, jit_step, shard, specs
from jdml.train import Privacy, make_step, run
from jdml.train.privacy.sampler import PoissonSample
from tests.support.sharded import assert_step_split

EXPLICIT = (AxisType.Explicit,) * 2
RNG = np.random.default_rng(0)
TOKENS = RNG.integers(8, size=(8, 2), dtype=np.int32)
WEIGHTS = {
    "table": RNG.normal(size=(8, 4)).astype(np.float32),
    "up": RNG.normal(size=(2, 4, 8)).astype(np.float32) / 2,
    "down": RNG.normal(size=(2, 8, 4)).astype(np.float32) / 2,
}
SPECS = {"table": P("model"), "up": P(None, None, "model"), "down": P(None, "model")}
SGD = optax.chain(mean_gradients("data"), optax.sgd(0.1))


@pytest.fixture(scope="module")
def mesh():
    return jax.make_mesh((4, 2), ("data", "model"), axis_types=EXPLICIT)


def loss(params, tokens, layout=P):
    """A model that names the worker axis in a gather, a scan, a checkpoint and a cond."""

    @jax.checkpoint
    def layer(x, weights):
        hidden = jnp.dot(x, weights[0], out_sharding=layout("data", None, "model"))
        return x + jnp.dot(jax.nn.relu(hidden), weights[1], out_sharding=layout("data")), None

    x = params["table"].at[tokens].get(out_sharding=layout("data"))
    x, _ = jax.lax.scan(layer, x, (params["up"], params["down"]))
    x += jnp.ones(x.shape, out_sharding=layout("data"))
    return jnp.mean(jax.lax.cond(params["up"][0, 0].sum() > 9, jnp.sin, jnp.cos, x))


def loss_fn(params, tokens, key):
    return loss(params, tokens), {}


def sgd_step(params, tokens, layout=P):
    value, gradients = jax.value_and_grad(loss)(params, tokens, layout)
    return jax.tree.map(lambda w, g: w - 0.1 * g, params, gradients), value


@pytest.fixture(scope="module")
def on_one_device():
    """The parameters after one step, and the loss with them."""
    step = jax.jit(lambda params: sgd_step(params, TOKENS, lambda *_: None))
    params, _ = step(WEIGHTS)
    return jax.device_get((params, step(params)[1]))


def placed(mesh):
    return {
        name: jax.device_put(x, NamedSharding(mesh, SPECS[name])) for name, x in WEIGHTS.items()
    }


def around(mesh, is_set):
    return jax.set_mesh(mesh) if is_set else contextlib.nullcontext()


def assert_trained(params, mesh, on_one_device):
    # The devices sum in another order.
    jax.tree.map(lambda *x: np.testing.assert_allclose(*x, atol=1e-5), params, on_one_device[0])
    check(params, SPECS, mesh)
    with jax.set_mesh(mesh):
        np.testing.assert_allclose(jax.jit(loss)(params, TOKENS), on_one_device[1], atol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("is_set", [True, False])
def test_jit_step_trains_an_explicit_model(mesh, on_one_device, is_set):
    with around(mesh, is_set):
        params, _ = jit_step(sgd_step, mesh, Rules())(placed(mesh), TOKENS)
    assert_trained(params, mesh, on_one_device)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("is_set", "mapping", "accumulate"), [(True, "shard_map", 1), (False, "vmap", 2)]
)
def test_make_step_trains_an_explicit_model(mesh, on_one_device, is_set, mapping, accumulate):
    with around(mesh, is_set):
        init_state, step = make_step(loss_fn, SGD, mesh, mapping=mapping, accumulate=accumulate)
        state, _ = step(init_state(placed(mesh)), TOKENS)
        assert_step_split(step, state, TOKENS)
    assert_trained(state.params, mesh, on_one_device)


@pytest.mark.slow
def test_a_private_step_trains_an_explicit_model(mesh, on_one_device):
    privacy = Privacy(noise_multiplier=1e-9, clip_norm=100.0, expected_batch_size=8)
    with jax.set_mesh(mesh):
        init_state, step = make_step(loss_fn, SGD, mesh, privacy=privacy)
        state, _ = step(init_state(placed(mesh)), PoissonSample(TOKENS, np.ones(8, bool)))
    assert_trained(state.params, mesh, on_one_device)


@pytest.mark.slow
def test_workers_of_an_explicit_model_do_not_communicate_in_its_loss(mesh):
    with jax.set_mesh(mesh):
        scale = jnp.ones(())  # a constant with Explicit axes
        scaled = lambda params, tokens, key: (scale * loss(params, tokens), {})  # noqa: E731
        init_state, step = make_step(
            scaled, optax.sgd(0.1), mesh, local_steps=True, separate_models=True
        )
        program = step.lower(init_state.abstract(placed(mesh)), np.tile(TOKENS, (2, 1))).compile()
    assert {axis for sent in collectives(program, mesh) for axis in sent.axes} == {"model"}


@pytest.mark.slow
def test_a_run_of_an_explicit_model_resumes_and_evaluates(mesh, on_one_device, tmp_path):
    tx, losses = optax.chain(optax.sgd(0.1), average_params("data", every=1)), []

    def evaluate(params):
        losses.append(float(jax.jit(loss)(params, TOKENS)))
        return {"val_loss": losses[-1]}

    with jax.set_mesh(mesh):
        step_fns = make_step(loss_fn, tx, mesh)
        for num_steps in (1, 2):
            run(step_fns, placed(mesh), lambda _: TOKENS, tmp_path, num_steps, evaluate=evaluate)
    np.testing.assert_allclose(losses[0], on_one_device[1], atol=1e-5)
    assert losses[-1] < losses[0]


def test_init_keeps_the_layouts_that_a_model_asks_for(mesh):
    def create():
        return {"own": jnp.ones((4, 8), out_sharding=P("model")), "open": jnp.ones((4, 8))}

    params = init(create, mesh, infer_fsdp("data", 1))
    check(params, {"own": P("model"), "open": P(None, "data")}, mesh)
    assert params["own"].sharding.mesh == mesh


@pytest.mark.slow
def test_a_plain_module_is_sharded_and_changes_inside_set_mesh(mesh):
    def train_step(model, x):
        model.kernel[...] += jnp.mean(x)

    with jax.set_mesh(mesh):
        model = nnx.Linear(4, 4, kernel_init=nnx.initializers.zeros, rngs=nnx.Rngs(0))
        step = jit_step(train_step, mesh, infer_fsdp("model", 16), donate=True)
        for _ in range(2):
            step(model, jnp.ones((8, 4)))
        assert model.kernel[...].sharding.spec == P("model", None)
        np.testing.assert_array_equal(model(jnp.ones(4)), 8)


@pytest.mark.slow
def test_a_plain_loss_is_not_ambiguous_on_an_explicit_mesh(mesh):
    def plain(w, x, key):
        return jnp.mean(x @ w), {}

    init_state, step = make_step(plain, SGD, mesh)
    state = init_state(init(lambda: jnp.ones(4), mesh, infer_fsdp("model", 1)))
    x = jax.device_put(jnp.ones((8, 4)), NamedSharding(mesh, P("data", "model")))
    params = step(state, x)[0].params
    assert params.sharding.spec == P("model")
    assert set(params.sharding.mesh.axis_types) == {AxisType.Auto}
    assert params.tolist() == pytest.approx([0.9] * 4)


@pytest.mark.slow
@pytest.mark.parametrize("tx", [SGD, optax.chain(optax.sgd(0.1), average_params("data", every=1))])
def test_workers_run_the_shard_map_of_an_explicit_loss(mesh, tx):
    def plain(w, x):
        return jnp.mean(jnp.sin(x @ w))

    @jax.shard_map(in_specs=P("data", "model"), out_specs=P())
    def mean_of_shards(y):
        return jax.lax.pmean(jnp.mean(jnp.sin(y)), ("data", "model"))

    def with_region(w, x, key):
        return mean_of_shards(jnp.dot(x, w, out_sharding=P("data", "model"))), {}

    w, x = WEIGHTS["up"][0], WEIGHTS["table"]
    with jax.set_mesh(mesh):
        init_state, step = make_step(with_region, tx, mesh, specs=P(None, "model"))
        state, metrics = step(init_state(w), x)
        trained = np.asarray(step.consensus(state)[0])
    np.testing.assert_allclose(metrics["loss"], plain(w, x), atol=1e-6)  # sums in another order
    np.testing.assert_allclose(trained, w - 0.1 * jax.grad(plain)(w, x), atol=1e-6)


def test_a_chain_cannot_hold_an_explicit_array(mesh):
    with jax.set_mesh(mesh), pytest.raises(ValueError, match="chain holds an array with Explicit"):
        make_step(loss_fn, optax.scale(jnp.ones(())), mesh).init.abstract(placed(mesh))


@pytest.mark.parametrize("kind", [AxisType.Explicit, AxisType.Auto])
def test_refs_change_in_place(kind):
    def add_mean(w, x):
        w[...] += jnp.mean(x)

    mesh = jax.make_mesh((4, 2), ("data", "model"), axis_types=(kind,) * 2)
    w = jax.new_ref(jax.device_put(np.ones(4, "f4"), NamedSharding(mesh, P("model"))))
    jit_step(add_mean, mesh)(w, np.ones(8, "f4"))
    np.testing.assert_array_equal(w[...], 2)


def test_helpers(mesh):
    array = shard(jnp.ones(8), mesh, P("data"))
    assert set(array.sharding.mesh.axis_types) == {AxisType.Auto}
    check(array, P("data"), mesh)
    abstract = AbstractMesh((4, 2), ("data", "fsdp"), axis_types=EXPLICIT)
    assert specs(jnp.ones(8), abstract, infer_fsdp("data", 1)) == P("data")
    inside = AbstractMesh((4, 2), ("data", "fsdp"), axis_types=(AxisType.Manual, AxisType.Auto))
    with pytest.raises(ValueError, match="inside shard_map"):
        specs({}, inside, Rules())
    with pytest.raises(ValueError, match="axis='data', min_size='big'"):
        Rules().infer_fsdp("data", "big")
