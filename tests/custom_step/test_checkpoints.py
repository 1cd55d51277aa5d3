"""The state of ``jdml.jit`` resumes on another mesh, with other workers and with other settings."""

import gc

import jax
import numpy as np
import optax
import pytest
from flax import nnx

import jdml
from jdml import aggregate
from jdml.train import Checkpointer
from tests.aggregate.methods import METHODS, admm, synchronous
from tests.custom_step import worker_programs as programs
from tests.custom_step.worker_programs import (
    FRAMEWORKS,
    NUMPY_SGD,
    SGD,
    WEIGHTS,
    assert_weights,
    make_batch,
    matrices,
    numpy_gradient,
    stack,
    start,
    train,
)

pytestmark = pytest.mark.slow


@pytest.fixture
def saver(tmp_path):
    with Checkpointer(tmp_path) as checkpointer:
        yield checkpointer


def make_admm(rho=0.3):
    return aggregate.consensus_admm(SGD, "data", rho=rho, every=2, over_relaxation=1.0)


def save_after_three_steps(saver, *args, pack=tuple, **options):
    state = train(*start(*args, **options), range(3))
    saver.save(3, pack(state), wait=True)
    return state


def restore(saver, target):
    """Returns the state and the messages, as in a new process."""
    lines = []
    with Checkpointer(saver.folder, read_only=True) as reader:
        state = reader.restore(target, say=lines.append).state
    assert len(lines) == len(set(lines))
    return state, "\n".join(lines)


def one_device(num_steps):
    return synchronous(numpy_gradient(1), NUMPY_SGD, WEIGHTS, 1, num_steps)[0]


@pytest.mark.parametrize("name", FRAMEWORKS)
def test_resumes_on_another_mesh(name, saver):
    create, function = FRAMEWORKS[name](SGD)
    for mesh, end in ({"data": 2}, 2), ({"fsdp": 4}, 4):
        step = programs.jit(function, mesh, workers=None)
        state, _, first = step.restore(saver, create, make_batch(0))
        assert first == end - 2
        saver.save(end, train(step, state, range(first, end)), wait=True)
    state = saver.restore(step.init(create, make_batch(0)), missing_ok=True).state
    assert_weights(train(step, state, [4]), one_device(5))


@pytest.mark.parametrize("name", FRAMEWORKS)
def test_workers_resume_within_a_round_on_another_mesh(name, saver):
    save_after_three_steps(saver, make_admm(), {"data": 2}, FRAMEWORKS[name])
    create, function = FRAMEWORKS[name](make_admm())
    step = programs.jit(function, {"data": 2, "fsdp": 2}, donate_argnums=(0, 1))
    state = train(step, step.restore(saver, create, make_batch(0)).state, [3, 4])
    assert_weights(state, stack(admm(2, 0.3, 1, 0)(numpy_gradient(2), NUMPY_SGD, WEIGHTS, 2, 5)))


@pytest.mark.parametrize("name", FRAMEWORKS)
def test_a_repacked_state_gets_other_workers_and_another_rho(name, saver):
    def pack(state):
        return {"a": state[0], "more": {"b": state[1]}}

    saved = save_after_three_steps(saver, make_admm(), {"data": 3}, FRAMEWORKS[name], pack=pack)
    create, function = FRAMEWORKS[name](make_admm(0.6))
    step = programs.jit(function, {"data": 2})
    state, line = restore(saver, pack(step.abstract_state(create, make_batch(0))))
    assert "workers changes from 3 to 2" in line
    assert "rho from 0.3 to 0.6" in line
    for x, y in zip(matrices(state), matrices(saved), strict=True):
        np.testing.assert_allclose(x, [y.mean(0)] * 2, atol=1e-6)  # The duals' mean is 0.
    rho = [x for path, x in jax.tree.leaves_with_path(state) if "rho" in str(path)]
    np.testing.assert_array_equal(rho, np.full((2, 2), 0.6, "f"))
    step(state["a"], state["more"]["b"], make_batch(3))


def test_a_checkpoint_describes_a_state_whose_step_no_longer_exists(saver):
    step, state = start(make_admm(0.3), {"data": 2}, programs.with_nnx)
    saver.save(0, state, wait=True)
    state, _ = restore(saver, state)
    create_other, _ = programs.with_nnx(make_admm(0.6))
    saver.save(1, step.init(create_other, make_batch(0)))  # a newer state of the same types
    train(step, state, range(2))
    del step
    jax.clear_caches()
    gc.collect()
    saver.save(2, state, wait=True)
    assert saver.metadata(2)["methods"]["described"][0]["settings"]["rho"] == 0.3


def test_the_settings_are_those_of_the_step_that_made_the_state(saver):
    saved = save_after_three_steps(saver, make_admm(), {"data": 2})
    runs = {rho: start(make_admm(rho), {"data": 2}) for rho in (0.6, 1.2)}
    for rho, (_, initial) in runs.items():
        with pytest.warns(UserWarning, match=f"rho from 0.3 to {rho}"):
            state = saver.restore(initial, missing_ok=True).state
        assert_weights(state[1].dual, [u * 0.3 / rho for u in matrices(saved[1].dual)], 1e-7)


@pytest.mark.parametrize("name", ["pytree", "nnx"])
@pytest.mark.parametrize(("before", "after"), [(4, 2), (2, 3), (1, 2)])
def test_the_slices_of_a_parameter_server_are_split_again(name, before, after, saver):
    tx = aggregate.parameter_server(SGD, "data")
    save_after_three_steps(saver, tx, {"data": before}, FRAMEWORKS[name])
    step, initial = start(tx, {"data": after, "fsdp": 2}, FRAMEWORKS[name])
    state, line = restore(saver, initial)
    assert "slices" in line
    assert_weights(train(step, state, [3, 4]), stack([one_device(5)] * after))


@pytest.mark.parametrize(
    ("name", "after"),
    [
        ("mean_gradients int8 with error feedback", 2),
        ("mean_gradients PowerSGD", 1),
        ("parameter_server int8 with error feedback", 3),
        ("DiLoCo int8", 2),
        ("EASGD", 2),
        ("streaming DiLoCo, delayed and mixed", 2),
        ("choco", 2),
        ("gossip, adapt then combine, one peer", 2),
        ("one_bit_adam int8 with error feedback", 2),
        ("zero_one_adam, exact", 2),
    ],
)
def test_other_workers_keep_the_mean_of_each_array(name, after, saver):
    tx = METHODS[name].make(SGD)
    saved = dict(jax.tree.leaves_with_path(save_after_three_steps(saver, tx, {"data": 4})))
    _, initial = start(tx, {"data": after})
    state, line = restore(saver, initial)
    assert f"from 4 to {after}" in line
    assert ("residuals" in line) == ("feedback" in name or "PowerSGD" in name)
    for path, x in jax.tree.leaves_with_path(jax.device_get(state)):
        if x.shape[1:] == saved[path].shape[1:]:
            np.testing.assert_allclose(x.mean(0), np.asarray(saved[path]).mean(0), atol=1e-6)


def test_a_new_delay_restarts_the_exchange_from_each_workers_model(saver):
    def make(delay):
        return optax.chain(SGD, aggregate.streaming_diloco("data", 4, 1, SGD, delay=delay))

    saved = save_after_three_steps(saver, make(1), {"data": 2}, programs.with_nnx)
    _, initial = start(make(2), {"data": 2}, programs.with_nnx)
    (_, optimizer), line = restore(saver, initial)
    assert "delay from 1 to 2" in line
    expected = [anchor - x for anchor, x in zip(WEIGHTS, matrices(saved[0]), strict=True)]
    assert_weights(optimizer.opt_state[1].leaving, expected)


def test_push_sum_averages_the_models_by_their_weights(saver):
    tx = METHODS["push_sum, directed"].make(SGD)
    params, opt_state = save_after_three_steps(saver, tx, {"data": 4})
    mean = [np.average(x, 0, np.asarray(opt_state[1].weight)) for x in matrices(params)]
    _, initial = start(tx, {"data": 3})
    assert_weights(restore(saver, initial)[0], stack([mean] * 3), 1e-6)
    assert_weights(restore(saver, (WEIGHTS,))[0], mean, 1e-6)


def test_a_run_gains_and_loses_its_workers(saver):
    plain, averaged = (
        optax.chain(x, SGD) for x in (optax.identity(), aggregate.mean_gradients("data"))
    )
    save_after_three_steps(saver, plain, {"data": 2}, programs.with_nnx, workers=None)
    step, initial = start(averaged, {"data": 4}, programs.with_nnx)
    saver.save(4, train(step, restore(saver, initial)[0], [3]), wait=True)
    step, initial = start(plain, {"data": 2}, programs.with_nnx, workers=None)
    assert_weights(train(step, restore(saver, initial)[0], [4]), one_device(5))


def test_a_model_without_workers_gets_the_result_of_the_method(saver):
    trained, optimizer = save_after_three_steps(saver, make_admm(), {"data": 2}, programs.with_nnx)
    model, line = restore(saver, (nnx.eval_shape(programs.NnxModel),))
    assert "result" in line
    pairs = zip(matrices(trained), matrices(optimizer.opt_state.dual), strict=True)
    assert_weights(model, [(x + dual).mean(0) for x, dual in pairs], 1e-6)  # one more exchange


def test_tied_weights_and_an_automatic_rho_on_an_explicit_mesh(saver):
    def start_run(every):
        tx = aggregate.consensus_admm(SGD, "data", every=every)

        def create():
            model = programs.NnxModel()
            model.tied = model.first
            return model, nnx.Optimizer(model, tx, wrt=nnx.Param)

        step = jdml.jit(programs.with_nnx(tx)[1], workers="data")
        return step, step.restore(saver, create, make_batch(0)).state

    with jax.set_mesh(jax.make_mesh((4,), ("data",))):
        step, state = start_run(2)
        saver.save(3, train(step, state, range(3)))
        rho, z = np.asarray(state[1].opt_state.rho[...])[0], matrices(step.consensus(state))[:2]
    with jax.set_mesh(jax.make_mesh((2,), ("data",))):
        step, (model, optimizer) = start_run(4)
        assert model.tied is model.first
        assert rho > 0
        np.testing.assert_array_equal(optimizer.opt_state.rho[...], [rho / 2] * 2)
        assert_weights(step.consensus((model, optimizer)), z, 1e-7)
        step(model, optimizer, make_batch(3))


@pytest.mark.parametrize(
    ("name", "method"),
    [
        *((name, None) for name in FRAMEWORKS),
        ("nnx", lambda tx: aggregate.parameter_server(tx, "data")),
        ("linen", lambda tx: optax.chain(aggregate.mean_gradients("data"), tx)),
    ],
)
def test_a_rewound_run_adds_transformations_on_another_mesh(name, method, saver):
    def rate(count):
        return 0.5**count

    workers = "data" if method else None
    method = method or (lambda tx: tx)
    saved = save_after_three_steps(
        saver, method(SGD), {"data": 4}, FRAMEWORKS[name], workers=workers
    )
    saver.save(9, saved)
    tx = method(optax.chain(optax.clip(100.0), SGD, optax.scale_by_schedule(rate)))
    create, function = FRAMEWORKS[name](optax.chain(optax.zero_nans(), tx))
    step = programs.jit(function, {"data": 2, "fsdp": 2}, workers, donate_argnums=(0, 1))
    state, _, done = step.restore(saver, create, make_batch(0), step=3)
    state = train(step, state, [done])
    expected = [x + rate(3) * (y - x) for x, y in zip(one_device(3), one_device(4), strict=True)]
    assert_weights(state, stack([expected] * 2) if workers else expected)
    saver.save(4, state, wait=True)
    assert saver.steps() == [3, 4]


def test_a_steps_own_argument_does_not_choose_the_checkpoint(saver):
    def create():
        return np.ones(2, "f")

    step = programs.jit(lambda w, step: w + step, {"data": 1}, workers=None)
    with pytest.raises(FileNotFoundError, match="no checkpoint of step 1"):
        step.restore(saver, create, 0, checkpoint_step=1)
    for number in 1, 2:
        saver.save(number, create())
    with pytest.raises(ValueError, match="checkpoint_step="):
        step.restore(saver, create, step=1)
    assert step.restore(saver, create, step=1, checkpoint_step=None).step == 2
    assert step.restore(saver, create, step=0, checkpoint_step=1).step == 1


def test_another_optimizer_is_refused(saver):
    _, state = start(make_admm(), {"data": 2})
    saver.save(0, state)
    _, other = start(METHODS["DiLoCo"].make(SGD), {"data": 4})
    with pytest.raises(ValueError, match="is not in the checkpoint"):
        saver.restore(other)


@pytest.mark.parametrize("trains_earlier", [True, False], ids=["rewinds", "evaluates"])
def test_a_running_loop_rewinds_only_if_it_trains_the_earlier_state(saver, trains_earlier):
    step = jdml.jit(lambda w, x: w - jdml.grad(lambda w: (x @ w).mean())(w), {"data": 2})
    x = np.ones((4, 2), np.float32)
    w, _, _ = step.restore(saver, lambda: jax.numpy.zeros(2), x)
    for number in (1, 2):
        w = step(w, x)
        saver.save(number, w)
    earlier, _, _ = step.restore(saver, lambda: jax.numpy.zeros(2), x, step=1)
    saver.save(5, step(earlier if trains_earlier else w, x), wait=True)
    assert saver.steps() == ([1, 5] if trains_earlier else [1, 2, 5])


@pytest.mark.parametrize(("resumed", "kept"), [(None, [1, 2, 3, 5]), (2, [1, 2, 5])])
def test_a_frozen_reference_rewinds_nothing(tmp_path, resumed, kept):
    @jdml.jit(mesh={"data": 2})
    def step(w, reference, x):
        return w - jdml.grad(lambda w: (x @ w).mean() + ((w - reference) ** 2).sum())(w)

    x = np.ones((4, 2), np.float32)
    arguments = lambda: jax.numpy.zeros(2), x[0], x
    with Checkpointer(tmp_path, keep=9) as saver:
        for number in (1, 2, 3):
            saver.save(number, x[0])
        w = step.restore(saver, *arguments, step=resumed).state
        reference = step.restore(saver, *arguments, step=1).state
        saver.save(5, step(w, reference, x), wait=True)
        assert saver.steps() == kept
