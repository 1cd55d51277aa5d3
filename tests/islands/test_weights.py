import gc

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

from jdml.aggregate import average_params, elastic_average, mean_gradients, parameter_server
from jdml.islands import dense, sparse
from jdml.islands.encoding.layout import FlatVectorMap
from jdml.islands.training import transfer
from jdml.islands.training.weights import DeviceWeights
from jdml.sharding import make_mesh
from jdml.train import make_step
from jdml.train.step.consensus import average_workers
from tests.islands.training import Data, first_weights, train

SHAPES = {"bias": (6,), "scale": (), "stack": (3, 140, 70)}
SPECS = {"bias": P("model"), "scale": P(), "stack": P(None, "model")}
SGD = optax.sgd(0.125, momentum=0.5)


def drawn(seed):
    """Small integers, so that all arithmetic is exact."""
    rng = np.random.default_rng(seed)
    return {name: np.asarray(rng.integers(-9, 9, x), np.float32) for name, x in SHAPES.items()}


def vector_of(layout, params):
    vector = np.empty(layout.size, np.float32)
    for i, x in enumerate(jax.tree.leaves(params)):
        layout.write(vector, i, np.asarray(x))
    return vector


def linear(params, batch, key):
    return jnp.mean(batch) * sum(map(jnp.sum, params.values())), {}


def keeping(init):
    return optax.GradientTransformation(init, lambda updates, state, params: (updates, state))


def copy(params):
    return jax.tree.map(jnp.copy, params)


METHODS = {
    "diloco": (optax.chain(SGD, average_params("data", 2, optax.sgd(1.0))), {}),
    "elastic": (optax.chain(SGD, elastic_average("data", 2, alpha=0.25)), {}),
    "server": (parameter_server(optax.chain(SGD, keeping(copy)), "data"), {}),
    "offloaded": (
        optax.chain(mean_gradients("data"), SGD, keeping(copy)),
        {"optimizer_memory": "pinned_host"},
    ),
}


@pytest.fixture(autouse=True)
def small_batches(monkeypatch):
    monkeypatch.setattr(transfer, "BATCH", 4200)


def island(tx, rule=None, **options):
    mesh = make_mesh({"data": 2, "model": 2}, devices=jax.devices()[:4])
    made = make_step(linear, tx, mesh, specs=SPECS, **options)
    weights = DeviceWeights(made, drawn(0), (), rule or dense())
    return made, weights, weights.transfer.layout


def stepped(made, state):
    return jax.block_until_ready(made.step(state, np.float32([1, 3])))[0]


def assert_same(found, expected):
    for x, y in zip(jax.tree.leaves(found), jax.tree.leaves(expected), strict=True):
        np.testing.assert_array_equal(x, y)
        assert x.sharding.is_equivalent_to(y.sharding, x.ndim)


@pytest.mark.quick("diloco")
@pytest.mark.parametrize("name", METHODS)
def test_a_shifted_state_equals_one_that_began_at_the_shifted_weights(name):
    """The gradient of a linear loss is constant, so training keeps a shift of the weights."""
    tx, options = METHODS[name]
    made, weights, layout = island(tx, sparse() if name == "elastic" else dense(), **options)
    base, target = vector_of(layout, drawn(0)), vector_of(layout, drawn(1))
    state = weights.move(made.init(drawn(2)), base, None, reset=True)
    before = stepped(made, state)
    state = weights.move(before, target, base, reset=False)
    assert before.params["stack"].is_deleted()
    expected = stepped(made, made.init(drawn(1)))
    assert_same((state.params, state.opt_state), (expected.params, expected.opt_state))
    found = np.full(layout.size, np.nan, np.float32)
    weights.read(state.params, found)
    # An island shares its workers' mean, also if its method has another result, such as a center.
    mean, _ = average_workers(made.step.config.region, made.step.per_worker, state)
    np.testing.assert_array_equal(found, vector_of(layout, mean))
    assert_same(weights.placed(found), mean)


def test_a_reset_keeps_a_state_that_only_begins_as_a_multiple_of_the_weights():
    def add(updates, state, params):
        return updates, jax.tree.map(jnp.add, state, updates)

    sums = optax.GradientTransformation(lambda params: jax.tree.map(lambda x: 0 * x, params), add)
    made, weights, layout = island(optax.chain(mean_gradients("data"), sums))
    state = stepped(made, made.init(drawn(0)))
    state = weights.move(state, vector_of(layout, drawn(1)), None, reset=True)
    assert all((np.asarray(x) == 2).all() for x in state.opt_state[1].values())


@pytest.mark.slow
@pytest.mark.parametrize("spec", [P(), P(("model", "data")), P(None, "data", "model")], ids=str)
def test_a_box_of_any_sharding_needs_no_room_for_a_leaf(spec):
    mesh = make_mesh({"data": 2, "model": 2}, devices=jax.devices()[:4])
    values = np.random.default_rng(0).normal(size=(12, 250, 100)).astype(np.float32)
    values[0, 0, :2] = -0.0, 1e-42
    layout, sharding = FlatVectorMap([values.shape], dense()), NamedSharding(mesh, spec)
    leaf, vector = jax.device_put(values + 1, sharding), np.empty(layout.size, np.float32)
    copier = transfer.Transfer(layout, mesh, [slice(0, layout.size)])
    (leaf,) = copier.move({0: [leaf]}, [vector_of(layout, values)], reset=True)[0]
    copier.read([leaf], vector)
    assert layout.read(vector, 0).tobytes() == values.tobytes()
    box, start = (1, 42, 100), np.zeros(3, np.int32)
    for program in (
        transfer._reader(mesh, (sharding,), (box,)).lower([leaf], start),
        transfer._mover(((sharding,),), (box,)).lower([[leaf]], vector[:4200], start, True),
    ):
        assert program.compile().memory_analysis().temp_size_in_bytes < values.nbytes / 8


@pytest.mark.slow
def test_an_island_keeps_one_copy_of_the_weights_on_its_devices(tmp_path):
    def count(number):
        arrays = [x for x in jax.live_arrays() if x.shape == (16, 64) and not x.is_deleted()]
        copies.append(len({x.addressable_data(0).unsafe_buffer_pointer() for x in arrays}))

    gc.collect()
    copies, params = [], jax.device_put(first_weights())
    count(0)
    train(tmp_path, "a", Data(0, before=count), params=params, run={"donate": True})
    assert max(copies) == copies[0]
