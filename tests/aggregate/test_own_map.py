"""Methods in a user's own ``shard_map`` or ``pmap``, and outside of any map."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jdml
from jdml import aggregate
from jdml._internals.errors import is_of_unbound_axis
from jdml.communicate import all_reduce_mean, delayed, error_feedback
from jdml.communicate.codecs import int8
from jdml.communicate.topology import ring
from jdml.sharding import bytes_per_axis, collectives, jit_step, make_mesh
from jdml.train import make_step
from tests.aggregate.methods import admm, synchronous

K, SIZE, NUM_STEPS = 4, 1024, 4
SGD = optax.sgd(0.1)
START = np.zeros(SIZE, np.float32)
TARGETS = np.random.default_rng(0).normal(size=(K, SIZE)).astype(np.float32)
METHODS = {
    "mean_gradients": aggregate.mean_gradients("data", int8()),
    "parameter_server": aggregate.parameter_server(SGD, "data"),
    "backup_workers": aggregate.backup_workers("data", 1, lambda key, step, k: jnp.arange(1.0 * k)),
    "dgc": aggregate.dgc("data", 0.9),
    "one_bit_adam": aggregate.one_bit_adam("data", 0.1, 2),
    "zero_one_adam": aggregate.zero_one_adam("data", 0.1, 1, double_every=1),
    "adasum": aggregate.adasum("data"),
    "average_params": aggregate.average_params("data", 2),
    "streaming_diloco": aggregate.streaming_diloco("data", 2, 1, SGD),
    "sparse_loco": aggregate.sparse_loco("data", 2, 0.5),
    "bmuf": aggregate.bmuf("data", 2),
    "elastic_average": aggregate.elastic_average("data", 2, 0.2),
    "consensus_admm": aggregate.consensus_admm(SGD, "data", every=2),
    "gossip": aggregate.gossip("data", ring),
    "choco": aggregate.choco("data", ring, int8(), 1.0),
    "push_sum": aggregate.push_sum("data"),
}
EXCHANGES = METHODS | {"all_reduce_mean": optax.stateless(lambda g, _: all_reduce_mean(g, "data"))}
INIT_NEEDS_AXIS = ("parameter_server", "gossip", "push_sum")


def loss(w, x):
    return jnp.sum((w - x) ** 2) / 2


def mesh_of(num_workers=K):
    return make_mesh({"data": num_workers}, devices=jax.devices()[:num_workers])


def varying(x):
    return jax.lax.pcast(x, "data", to="varying")


def first_update(tx, cast=lambda w: w):
    def update(w, x):
        tx.update(jax.grad(loss)(cast(w), x), tx.init(w), w)

    return update


def trace(f, mesh=None, **options):
    """Traces ``f(replicated weights, the worker's targets)`` in a ``shard_map``."""
    mesh = mesh or mesh_of()
    specs = {"in_specs": (jax.P(), jax.P(mesh.axis_names)), "out_specs": jax.P()}
    jax.eval_shape(jax.shard_map(f, mesh=mesh, **specs, **options), START, TARGETS)


@pytest.mark.quick("mean_gradients")
@pytest.mark.parametrize("name", METHODS)
def test_summed_gradients_are_refused_with_the_remedy(name):
    with pytest.raises(ValueError, match=rf"^{name}: .*4 times.*pcast\(params, 'data', to"):
        trace(first_update(METHODS[name]))
    trace(first_update(METHODS[name], varying))


def test_the_mean_of_equal_values_has_no_effect():
    with pytest.warns(jdml.NoEffectWarning, match="^all_reduce_mean: .*4 times") as seen:
        trace(first_update(EXCHANGES["all_reduce_mean"]))
    assert [warning.filename for warning in seen] == [__file__]
    trace(first_update(EXCHANGES["all_reduce_mean"], varying))


@pytest.mark.quick("all_reduce_mean")
@pytest.mark.parametrize("name", EXCHANGES)
def test_nothing_is_refused_where_jax_sums_nothing(name):
    update = first_update(EXCHANGES[name])
    trace(update, check_vma=False)
    jax.eval_shape(jax.pmap(update, "data", in_axes=(None, 0)), START, TARGETS)


def test_nothing_is_refused_under_vmap_or_for_one_worker():
    update = first_update(aggregate.mean_gradients("data"))
    jax.eval_shape(jax.vmap(update, (None, 0), axis_name="data"), START, TARGETS)
    trace(update, mesh_of(1))


def test_nothing_is_refused_if_only_a_part_is_invariant():
    def update(w, x):
        all_reduce_mean({"frozen": jnp.zeros(3), "trained": x}, "data")
        all_reduce_mean({}, "data")
        tx = aggregate.average_params("data", 1)
        tx.update(jnp.zeros(x.shape), tx.init(x), x)

    trace(update)
    trace(first_update(delayed(aggregate.mean_gradients("data")), varying))


@pytest.mark.slow
def test_the_error_names_the_axis_that_was_not_cast():
    mesh = make_mesh({"slow": 2, "data": 2}, devices=jax.devices()[:K])
    with pytest.raises(ValueError, match=r"2 times.*pcast\(params, 'slow', to"):
        trace(first_update(aggregate.mean_gradients(("slow", "data"), int8()), varying), mesh)


def test_nothing_is_refused_while_a_step_finds_the_per_worker_state():
    pull = optax.stateless(lambda updates, w: updates + all_reduce_mean(w, "data") - w)
    tx = optax.chain(SGD, aggregate.described(pull, aggregate.MethodDescription("pull", "weights")))
    init, _ = make_step(lambda w, x, key: (loss(w, x), {}), tx, mesh_of())
    assert init(START).params.shape == (K, SIZE)


@pytest.mark.quick("mean_gradients", "gossip")
@pytest.mark.parametrize("name", METHODS)
def test_an_unbound_axis_gets_one_line_of_advice(name):
    def assert_refused(function, *args):
        advice = r"jdml.jit\(step, codec=int8\(\)\).*workers='data'\).*step.init.*Trainer"
        with pytest.raises(ValueError, match=f"^{name}: axis 'data' is not bound.*{advice}") as e:
            jax.eval_shape(function, *args)
        assert "\n" not in str(e.value)
        assert is_of_unbound_axis(e.value)  # The Trainer finds the methods in a chain by this.

    tx = METHODS[name]
    if name in INIT_NEEDS_AXIS:
        assert_refused(tx.init, START)
        stacked = jax.eval_shape(jax.pmap(tx.init, "data"), TARGETS)
        state = jax.tree.map(lambda x: np.zeros(x.shape[1:], x.dtype), stacked)
    else:
        state = jax.eval_shape(tx.init, START)
    assert_refused(tx.update, START, state, START)


def test_jit_step_passes_the_advice_on():
    with pytest.raises(ValueError, match=r"adasum: .*workers='data'"):
        jit_step(first_update(METHODS["adasum"]), mesh_of())(START, TARGETS)


def stacked_shard_map(f):
    def body(*args):
        return jax.tree.map(lambda x: x[None], f(*jax.tree.map(lambda x: x[0], args)))

    specs = {"in_specs": jax.P("data"), "out_specs": jax.P("data")}
    return jax.jit(jax.shard_map(body, mesh=mesh_of(), **specs))


MAPS = {"shard_map": stacked_shard_map, "pmap": lambda f: jax.pmap(f, "data")}
CODECS = {"exact": None, "int8": int8(), "feedback": error_feedback(int8())}
INT8_SHARE = (1 + 4 / 256) / 4  # one byte per element, and an f32 scale per block


def worker_step(tx, cast=lambda w: w):
    def step(w, state, x):
        updates, state = tx.update(jax.grad(loss)(cast(w), x), state, w)
        return optax.apply_updates(w, updates), state

    return step


def train(step, w, state):
    """Returns weights, state, and the bytes of an exchange relative to an f32 all-reduce."""
    compiled = step.lower(w, state, TARGETS).compile()
    for _ in range(NUM_STEPS):
        w, state = jax.block_until_ready(step(w, state, TARGETS))
    sent = bytes_per_axis(collectives(compiled, mesh_of()))[("data",)]
    return *jax.device_get((w, state)), sent / (2 * (K - 1) / K * START.nbytes)


def train_stacked(tx, on_workers):
    start = on_workers(lambda w: (w, tx.init(w)))(np.stack([START] * K))
    return train(on_workers(worker_step(tx)), *start)


def assert_matches(w, reference, codec):
    expected = np.stack(reference(lambda w, _, k: w - TARGETS[k], SGD, START, K, NUM_STEPS))
    # Each step rounds gradients below 4 twice, by at most 1/254, at a learning rate of 0.1.
    tolerance = 1e-6 if codec == "exact" else NUM_STEPS * 0.1 * 2 * 4 / 254
    np.testing.assert_allclose(np.broadcast_to(w, expected.shape), expected, atol=tolerance)


@pytest.mark.slow
def test_int8_with_replicated_weights():
    tx = optax.chain(METHODS["mean_gradients"], SGD)
    specs = {"in_specs": (jax.P(), jax.P(), jax.P("data")), "out_specs": jax.P()}
    step = jax.jit(jax.shard_map(worker_step(tx, varying), mesh=mesh_of(), **specs))
    w, _, sent = train(step, START, tx.init(START))
    assert_matches(w, synchronous, "int8")
    assert sent == INT8_SHARE


@pytest.mark.slow
@pytest.mark.parametrize("codec", ["int8", "feedback"])
@pytest.mark.parametrize("kind", MAPS)
def test_int8_with_a_worker_dim(kind, codec):
    tx = optax.chain(aggregate.mean_gradients("data", CODECS[codec]), SGD)
    w, state, sent = train_stacked(tx, MAPS[kind])
    assert_matches(w, synchronous, codec)
    assert (w == w[0]).all()
    assert sent == INT8_SHARE
    if codec == "feedback":
        assert (state[0].residual[0] != state[0].residual[1]).any()


@pytest.mark.slow
@pytest.mark.parametrize("codec", ["exact", "feedback"])
@pytest.mark.parametrize("kind", MAPS)
def test_admm_matches_its_reference(kind, codec):
    tx = aggregate.consensus_admm(SGD, "data", rho=0.5, every=2, codec=CODECS[codec])
    w, state, sent = train_stacked(tx, MAPS[kind])
    assert_matches(w, admm(2, 0.5, 1.0, 0.0), codec)
    assert (state.z == state.z[0]).all()
    # The message also has three scalars for the residuals; with a codec, they are gathered.
    assert sent == pytest.approx(1 + 3 / SIZE if codec == "exact" else INT8_SHARE + 6 / SIZE)


@pytest.mark.slow
@pytest.mark.parametrize("kind", MAPS)
def test_admm_with_its_defaults_matches_one_device(kind):
    tx = METHODS["consensus_admm"]
    _, state, _ = train_stacked(tx, MAPS[kind])
    step = jax.jit(jax.vmap(worker_step(tx), axis_name="data"))
    w = np.stack([START] * K)
    expected = jax.vmap(tx.init)(w)
    for _ in range(NUM_STEPS):
        w, expected = step(w, expected, TARGETS)
    np.testing.assert_allclose(state.z, expected.z, atol=1e-6)  # the order of the sums differs
