"""``jdml.jit(workers="data")`` against references that train one worker after the other."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import jdml
from jdml import aggregate
from jdml.communicate import error_feedback
from jdml.communicate.codecs import int8, random_k
from jdml.sharding import collectives
from jdml.train import Checkpointer
from jdml.train.loss_scale import dynamic_loss_scale
from tests.aggregate.methods import METHODS, synchronous
from tests.custom_step import programs
from tests.custom_step.worker_programs import (
    FRAMEWORKS,
    NUMPY_SGD,
    SGD,
    WEIGHTS,
    NnxModel,
    assert_weights,
    jit,
    loss_fn,
    make_batch,
    matrices,
    numpy_gradient,
    pytree,
    stack,
    start,
    train,
)

pytestmark = pytest.mark.slow

DATA, FSDP = {"data": 4}, {"data": 4, "fsdp": 2}
MEAN = aggregate.mean_gradients("data")
STATEFUL = ["consensus_admm int8 with error feedback", "mean_gradients PowerSGD"]


def assert_equals_reference(state, name, num_workers=4, tolerance=None):
    gradient, method = numpy_gradient(num_workers), METHODS[name]
    expected = stack(method.reference(gradient, NUMPY_SGD, WEIGHTS, num_workers, 5))
    if "adam, exact" in name:
        tolerance = 1e-4  # float32 rounds the bias correction 1 - 0.999**t by about 3e-5.
    # The table's tolerances are for Adam's larger steps, so quantizers get a tighter one here.
    is_quantized = "int8" in name and "adam" not in name and "gossip" not in name
    assert_weights(state, expected, tolerance or (1e-3 if is_quantized else method.tolerance))


@pytest.mark.parametrize("mesh", [DATA, FSDP], ids=["data", "fsdp"])
@pytest.mark.parametrize("name", METHODS)
def test_each_method_equals_its_reference(name, mesh):
    step, initial = start(METHODS[name].make(SGD), mesh, donate_argnums=(0, 1))
    state = train(step, initial, range(5))
    assert_equals_reference(state, name)
    assert initial[0][0].value.is_deleted()
    for path, x in jax.tree.leaves_with_path(state):
        if x.ndim == 3 and "factors" not in str(path):
            assert x.addressable_data(0).size * step.mesh.size == x.size, path


@pytest.mark.parametrize("name", [*STATEFUL, "parameter_server", "gossip int8"])
def test_one_worker_skips_its_codec(name):
    state = train(*start(METHODS[name].make(SGD), {"data": 1, "fsdp": 2}), range(5))
    assert_equals_reference(state, name, 1, 1e-5)


@pytest.mark.parametrize(
    ("options", "tolerance"),
    # bfloat16 rounds to 0.4 %, and the weights move by up to 0.05.
    [({"accumulate": 2}, 1e-5), ({"precision": "bfloat16"}, 1e-3)],
    ids=["accumulate", "bfloat16"],
)
def test_options_of_the_loss(options, tolerance):
    state = train(*start(METHODS["consensus_admm"].make(SGD), FSDP, **options), range(5))
    assert_equals_reference(state, "consensus_admm", tolerance=tolerance)


def scanned(function):
    def step(params, opt_state, batches):
        return jax.lax.scan(lambda x, y: (function(*x, y), None), (params, opt_state), batches)[0]

    return step


@pytest.mark.parametrize("name", STATEFUL)
def test_updates_inside_a_scan_a_cond_and_a_jit(name):
    create, function = pytree(METHODS[name].make(SGD))
    inner = jax.jit(function)
    step = jit(scanned(lambda *xs: jax.lax.cond(True, inner, lambda *xs: xs[:2], *xs)), FSDP)
    batches = stack(map(make_batch, range(5)))
    assert_equals_reference(step(*step.init(create, batches), batches), name)


@pytest.mark.parametrize("name", STATEFUL)
def test_multi_steps_around_a_masked_method(name):
    tx = optax.MultiSteps(optax.masked(METHODS[name].make(SGD), [True, True]), 2)
    assert_equals_reference(train(*start(tx, FSDP), np.repeat(range(5), 2)), name)


def test_a_mask_divides_the_weights_between_two_exchanges():
    """One of them is a user's transformation without a description."""
    pmean = optax.stateless(lambda updates, _: jax.lax.pmean(updates, "data"))
    quantized = aggregate.mean_gradients("data", error_feedback(int8(16)))
    tx = optax.chain(optax.partition({0: pmean, 1: quantized}, [0, 1]), SGD)
    expected = synchronous(numpy_gradient(4), NUMPY_SGD, WEIGHTS, 4, 5)
    assert_weights(train(*start(tx, FSDP), range(5)), stack(expected), 1e-3)  # for int8


@pytest.mark.parametrize("counts_steps", [False, True])
@pytest.mark.parametrize("in_scan", [False, True])
def test_a_random_codec_gets_a_new_key_for_each_update(counts_steps, in_scan):
    sgd = optax.sgd(optax.constant_schedule(0.01) if counts_steps else 0.01)
    create, function = pytree(optax.chain(aggregate.mean_gradients("data", random_k(0.125)), sgd))
    batches = list(map(make_batch, range(8)))
    step = jit(scanned(function) if in_scan else function, {"data": 2})
    batches = [stack(batches)] if in_scan else batches
    state = step.init(create, batches[0])
    for batch in batches:
        state = step(*state, batch)
    first, second = matrices(state)[0]
    np.testing.assert_array_equal(first, second)
    assert np.mean(first != WEIGHTS[0]) > 0.5  # A fixed key would reach at most 2 × 0.125.


def test_workers_draw_different_numbers_and_keep_equal_weights():
    def create():
        model = NnxModel()
        return model, nnx.Optimizer(model, optax.chain(MEAN, SGD), wrt=nnx.Param)

    def function(model, optimizer, key, x):
        noise = jax.random.normal(key, x.shape)

        def loss(model):
            dropped = nnx.Dropout(0.5)(x + noise, rngs=model.rngs)
            return jnp.mean(model(dropped) ** 2), dropped == 0

        grads, mask = jdml.grad(loss, has_aux=True)(model)
        optimizer.update(model, grads)
        return noise, mask

    step, data = jit(function, FSDP), (jax.random.key(0), make_batch(0)[0])
    state = step.init(create, *data)
    (noise, mask), (_, next_mask) = jax.device_get([step(*state, *data) for _ in range(2)])
    assert len({x.tobytes() for x in (*noise, *mask, *next_mask)}) == 12
    assert all((x == x[0]).all() for x in matrices(state))


def list_collectives(tx, mesh):
    """Compiles a wider model, whose specs are inferred."""
    program = programs.regression(jdml.value_and_grad, tx)
    step = jit(program.step, mesh, loss_per_part=True)  # The loss is a masked mean.
    state = step.abstract_state(program.create, *program.data)
    for x in jax.tree.leaves(state):
        assert x.size < programs.WIDTH**2 or np.prod(x.sharding.shard_shape(x.shape)) * 8 == x.size
    return collectives(step.lower(*state, *program.data).compile(), step.mesh)


@pytest.mark.parametrize("axis", ["fsdp", "model"])
def test_int8_sends_only_quantized_shards(axis):
    def count_bytes(codec):
        tx = optax.chain(aggregate.mean_gradients("data", codec), SGD)
        found = list_collectives(tx, {"data": 4, axis: 2})
        return [sum(x.sent_bytes for x in found if name in x.axes) for name in ("data", axis)]

    exact, quantized = count_bytes(None), count_bytes(error_feedback(int8()))
    assert quantized[0] <= 0.3 * exact[0]
    assert quantized[1] <= exact[1]


def test_a_parameter_server_gathers_no_slices_within_a_worker():
    server, plain = (
        sum(x.sent_bytes for x in list_collectives(tx, FSDP) if "fsdp" in x.axes)
        for tx in (aggregate.parameter_server(SGD, "data"), optax.chain(MEAN, SGD))
    )
    assert server <= plain


ROUNDS = {x: METHODS[x].make(SGD) for x in ("DiLoCo int8", "average_params H=2", "consensus_admm")}
ROUNDS["automatic rho"] = aggregate.consensus_admm(SGD, "data", every=4)


@pytest.mark.parametrize("name", ROUNDS)
def test_nothing_is_sent_between_rounds(name):
    found = list_collectives(ROUNDS[name], FSDP)
    assert {x.conditional for x in found if "data" in x.axes} == {True}


@pytest.mark.parametrize("name", FRAMEWORKS)
def test_the_consensus_of_admm_is_z_and_can_be_evaluated(name):
    step, state = start(METHODS["consensus_admm"].make(SGD), FSDP, FRAMEWORKS[name])
    state = train(step, state, range(4))
    z, result = [x[0] for x in matrices(state)[2:4]], step.consensus(state)
    assert_weights(result, z, 1e-7)
    if name == "linen":  # Its moving average is only averaged.
        assert_weights(result[1], [x.mean(0) for x in matrices(state[1])], 1e-6)
    predict = {
        "pytree": lambda params: lambda x: programs.mlp([w.value for w in params], x),
        "linen": lambda state: lambda x: state.apply_fn(state.params, x),
    }.get(name, lambda model: model)
    x, y = batch = make_batch(9)
    loss = jdml.jit(lambda model, batch: loss_fn(predict(model), batch))(result[0], batch)
    np.testing.assert_allclose(loss, np.mean((np.tanh(x @ z[0]) @ z[1] - y) ** 2), rtol=1e-5)


@pytest.mark.parametrize("name", ["pytree", "nnx"])
def test_the_consensus_obeys_a_projection_and_a_freeze_after_admm(name, tmp_path):
    def has_rows(count):
        return lambda tree: jax.tree.map(lambda x: len(x) == count, tree)

    tx = optax.chain(
        aggregate.consensus_admm(SGD, "data", every=2),
        optax.masked(optax.set_to_zero(), has_rows(16)),
        optax.masked(optax.keep_params_nonnegative(), has_rows(32)),
    )
    step, state = start(tx, {"data": 6}, FRAMEWORKS[name])  # a mean over six workers is rounded
    state = train(step, state, range(4))
    frozen, projected = matrices(step.consensus(state))[:2]
    np.testing.assert_array_equal(frozen, WEIGHTS[0])
    assert projected.min() == 0 < projected.max()
    if name == "nnx":
        with Checkpointer(tmp_path) as checkpointer:
            params, opt_state = map(nnx.state, state)
            checkpointer.save(4, {"step": jnp.int32(4), "params": params, "opt_state": opt_state})
        assert_weights(jdml.load(NnxModel, tmp_path), [frozen, projected], 0)


@pytest.mark.parametrize(
    "wrap",
    [lambda tx: dynamic_loss_scale(tx, "data", initial=1.0), lambda tx: optax.MultiSteps(tx, 2)],
    ids=["loss scale", "MultiSteps"],
)
def test_skipping_steps_does_not_override_the_consensus_of_admm(wrap):
    step, state = start(wrap(METHODS["consensus_admm"].make(SGD)), DATA)
    state = train(step, state, range(8))
    assert_weights(step.consensus(state), [x[0] for x in matrices(state)[2:4]], 0)


def test_the_consensus_of_push_sum_is_the_weighted_mean():
    step, state = start(METHODS["push_sum, directed"].make(SGD), DATA)
    params, opt_state = state = train(step, state, range(3))
    expected = [np.average(x, 0, np.asarray(opt_state[1].weight)) for x in matrices(params)]
    assert_weights(step.consensus(state), expected, 1e-6)


def test_the_consensus_keeps_ratios(tmp_path):
    def create():
        metrics = nnx.MultiMetric(masked=nnx.metrics.Average(), spread=nnx.metrics.Welford())
        return metrics, {"total": 0.0, "count": 0, "steps": 0}

    def function(metrics, sums, x):
        mask = x > 4
        metrics.masked.update(values=x, mask=mask)
        metrics.spread.update(values=x)
        new = {"total": x.sum(where=mask), "count": mask.sum(), "steps": 1}
        return metrics, jax.tree.map(jnp.add, sums, new)

    x = np.arange(16, dtype=np.float32)  # The first worker counts no example.
    step = jit(function, DATA, sample_dims={"x": 0})
    state = step(*step.init(create, x), x)
    metrics, sums = step.consensus(state)
    programs.assert_close([metrics], function(*create(), x)[:1])
    assert sums["total"] / sums["count"] == 10
    assert sums["steps"].dtype == metrics.masked.count.dtype == np.int32
    with Checkpointer(tmp_path) as saver:
        saver.save(1, state)
        step = jit(function, {"data": 2}, sample_dims={"x": 0})
        _, sums = step.restore(saver, create, x).state
    np.testing.assert_array_equal(sums["count"], [3, 3])  # 11 / 4, rounded


def test_the_consensus_does_not_return_the_histogram_of_one_worker():
    labels = np.arange(16) // 6

    def count(share):
        def function(counts, labels):
            return counts + share(jnp.bincount(labels, length=3))

        step = jit(function, DATA, sample_dims={"labels": 0})
        return step.consensus(step(step.init(lambda: jnp.zeros(3, int), labels), labels))

    with pytest.raises(ValueError, match=r"only its own examples in 'counts'.*psum"):
        count(lambda x: x)
    np.testing.assert_array_equal(count(lambda x: jax.lax.psum(x, "data")), [6, 6, 4])


def test_the_consensus_of_admm_is_found_in_a_split_nnx_state():
    create, function = FRAMEWORKS["nnx"](METHODS["consensus_admm"].make(SGD))
    graphdef = nnx.graphdef(create())

    def split_function(state, batch):
        return nnx.state(function(*nnx.merge(graphdef, state, copy=True), batch))

    step = jit(split_function, DATA)
    state = step.init(lambda: nnx.state(create()), make_batch(0))
    for number in range(4):
        state = step(state, make_batch(number))
    z = [x[0] for x in matrices(state[1]["opt_state"]["z"])]
    assert_weights(step.consensus(state)[0], z, 0)


MISTAKES = {
    "clips each worker's own gradient": optax.chain(optax.clip(1.0), MEAN, SGD),
    "comes before the optimizer": optax.chain(aggregate.average_params("data", 2), SGD),
}


@pytest.mark.parametrize("name", ["pytree", "nnx"])
@pytest.mark.parametrize("message", MISTAKES)
def test_a_wrong_order_is_refused(message, name):
    create, function = FRAMEWORKS[name](MISTAKES[message])
    with pytest.raises(ValueError, match=message):
        jit(function, DATA).abstract_state(create, make_batch(0))


DECAY = optax.add_decayed_weights(0.1)
RIGHT_ORDERS = {
    "decay first": optax.chain(DECAY, MEAN, optax.adam(0.1)),
    "projection last": optax.chain(ROUNDS["automatic rho"], optax.keep_params_nonnegative()),
    "declared": optax.chain(aggregate.per_worker(optax.clip(1.0)), MEAN, SGD),
}


@pytest.mark.parametrize("name", RIGHT_ORDERS)
def test_a_right_order_is_accepted_in_a_loop(name):
    create, function = pytree(RIGHT_ORDERS[name])
    jit(scanned(function), DATA).abstract_state(create, stack(map(make_batch, range(2))))


def test_a_right_order_is_accepted_in_a_second_update():
    create, function = pytree(RIGHT_ORDERS["decay first"])
    step = jit(lambda w, state, batch: function(*function(w, state, batch), batch), DATA)
    step.abstract_state(create, make_batch(0))


def test_an_optimizer_that_was_initialized_elsewhere_is_refused():
    create, function = pytree(METHODS["EASGD"].make(SGD))
    state = create()
    with pytest.raises(ValueError, match="state of elastic_average was not found"):
        jit(function, DATA).abstract_state(lambda: state, make_batch(0))
