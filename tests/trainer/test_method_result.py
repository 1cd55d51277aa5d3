"""The trained model is the method's result, wherever a user reads it."""

import jax
import numpy as np
import optax
import pytest
import scipy.optimize
from flax import nnx
from rich.console import Console

import jdml
from jdml.aggregate import consensus_admm, elastic_average, prox_l1, push_sum
from jdml.recipes.export.run_folder import find_run
from jdml.sharding import Rules, init, make_mesh
from jdml.train import Checkpointer, make_step
from jdml.train.saving.reading import newest_record
from jdml.train.saving.trained_model import find_results
from tests.aggregate.methods import one_way

X = np.random.default_rng(0).normal(size=(64, 20)).astype(np.float32)
BATCH = X, X[:, :4] @ np.float32([2, -1, 1, 1]) + 0.1 * np.sin(np.arange(64, dtype=np.float32))
PERIOD = 5


def create():
    return nnx.Linear(20, 1, rngs=nnx.Rngs(0))


def loss_fn(model, batch):
    loss = ((model(batch[0])[:, 0] - batch[1]) ** 2).mean() / 2
    return loss, {"zeros": (model.kernel[...] == 0).sum() * 1.0}


def lasso(every=PERIOD):
    return consensus_admm(optax.sgd(0.1), "data", 1.0, every, prox_l1(0.4))


def trainer_with(optimizer, **options):
    options = {"mesh": {"data": 4}, "devices": jax.devices()[:4]} | options
    return jdml.Trainer(create, loss_fn, optimizer, BATCH, console=Console(quiet=True), **options)


def kernel(model):
    return np.asarray(model.kernel[...])


@pytest.mark.slow
def test_a_lasso_has_its_zeros_in_the_model_the_evaluations_the_best_model_and_on_disk(tmp_path):
    trainer, run = trainer_with(lasso()), tmp_path / "run"
    rows = trainer.fit(
        [BATCH], run, 100, validation=BATCH, eval_every=100, best="val_loss", plot=False
    ).rows
    trained = kernel(trainer.model)
    assert np.flatnonzero(trained).tolist() == [0, 1, 2, 3]
    assert rows[-1]["val_zeros"] == trainer.evaluate(BATCH)["zeros"] == 16
    for source, step in ((run, "last"), (run, "best"), (trainer.export(tmp_path / "out"), None)):
        np.testing.assert_array_equal(kernel(jdml.load(create, source, step=step)), trained)

    # A record of 0.5 does not say where the result is.
    about = newest_record(run / "checkpoints")
    expected = find_results(about)
    del about["inputs"]["results"]
    assert find_results(about) == expected != {}


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [
        {},
        {"mesh": {"data": 2, "fsdp": 2}, "zero": 1},
        {"optimizer_memory": "pinned_host"},
        {"frozen": "bias"},
    ],
    ids=str,
)
def test_within_a_round_the_model_is_that_of_a_shorter_round_and_outlives_the_steps(options):
    trainers = [trainer_with(lasso(every), **options) for every in (PERIOD, 3)]
    for trainer in trainers:
        for _ in range(3):
            trainer.step(BATCH)
    within_round, after_round = (trainer.model for trainer in trainers)
    for trainer in trainers:
        trainer.step(BATCH)
    assert_same_sparse_kernel(within_round, after_round)


def assert_same_sparse_kernel(model, expected):
    assert 0 < np.count_nonzero(kernel(expected)) < 20
    # The workers are summed in another order. The zeros must be exact.
    np.testing.assert_allclose(kernel(model), kernel(expected), rtol=1e-4)


@pytest.mark.slow
def test_every_reader_gets_the_steps_after_the_last_round_and_a_longer_run_is_unchanged(tmp_path):
    def own_prox(tree, step):  # A checkpoint cannot describe it.
        return prox_l1(0.4)(tree, step)

    def fit(folder, num_steps, every=4):
        admm = consensus_admm(optax.sgd(0.1), "data", 1.0, every, own_prox, over_relaxation=1.2)
        trainer = trainer_with(admm)
        return trainer, trainer.fit([BATCH], tmp_path / folder, num_steps, plot=False)

    fit("shorter", 4)
    expected = fit("shorter", 7, every=7)[0].model  # Its second round has three steps.
    trainer, result = fit("run", 7)
    assert_same_sparse_kernel(trainer.model, expected)
    np.testing.assert_allclose(trainer.evaluate(BATCH)["loss"], loss_fn(expected, BATCH)[0], 1e-5)
    mesh = make_mesh({"data": 4}, devices=jax.devices()[:4])
    by_command = find_run(tmp_path / "run").newest.restore_into(init(create, mesh, Rules()))
    rerun, _ = fit("run", 7)
    for model in (*read_everywhere(rerun, tmp_path / "run"), by_command, result.params):
        np.testing.assert_array_equal(kernel(model), kernel(trainer.model))

    resumed, uninterrupted = (fit(folder, 12)[0].model for folder in ("run", "uninterrupted"))
    np.testing.assert_array_equal(kernel(resumed), kernel(uninterrupted))


@pytest.mark.slow
def test_a_custom_step_gives_the_center_of_the_next_exchange(tmp_path):
    def create_state():
        model = create()
        elastic = elastic_average("data", 2, 0.1, momentum=0.5)
        return model, nnx.Optimizer(model, optax.chain(optax.sgd(0.1), elastic), wrt=nnx.Param)

    @jdml.jit(mesh={"data": 4}, workers="data", console=Console(quiet=True))
    def step(model, optimizer, batch):
        optimizer.update(model, jdml.grad(lambda model: loss_fn(model, batch)[0])(model))

    state = step.init(create_state, BATCH)
    for _ in range(4):
        step(*state, BATCH)
    with Checkpointer(tmp_path) as saver:
        saver.save(4, state)
        restored = step.restore(saver, create_state, BATCH).state
    models = step.consensus(state)[0], jdml.load(create, tmp_path, rename={"^0/": ""})
    step(*restored, BATCH)  # This exchange uses the weights after four steps.
    center = restored[1].opt_state[1].center["kernel"][0]
    for model in models:  # The workers are summed in another order.
        np.testing.assert_allclose(kernel(model), center, atol=1e-6)


def test_the_result_of_elastic_averaging_is_its_center_for_the_parameters_that_it_has():
    def loss_fn(params, batch, key):
        return ((params["a"] - batch) ** 2 + (params["b"] - batch) ** 2).mean() / 2, {}

    elastic = optax.masked(elastic_average("data", 1, 0.1), {"a": True, "b": False})
    init_state, step = make_step(
        loss_fn, optax.chain(optax.sgd(1.0), elastic), make_mesh({"data": 8})
    )
    state = init_state({"a": np.zeros((), np.float32), "b": np.zeros((), np.float32)})
    for _ in range(2):
        state, _ = jax.block_until_ready(step(state, np.arange(8, dtype=np.float32)))
    # Worker k is at k after one step, and the second moves the center by alpha times their sum.
    assert step.consensus(state)[0] == pytest.approx({"a": 0.1 * 28, "b": 3.5})
    only_weights = state._replace(opt_state=None)
    assert step.consensus(only_weights)[0]["a"] == pytest.approx(3.5 * 0.9)


@pytest.mark.slow
def test_a_resumed_run_names_another_penalty(tmp_path, capsys):
    for steps, strength in ((2, 0.4), (4, 0.8)):
        optimizer = consensus_admm(optax.sgd(0.1), "data", 1.0, 2, prox_l1(strength))
        jdml.Trainer(create, loss_fn, optimizer, BATCH).fit([BATCH], tmp_path, steps, plot=False)
    said = capsys.readouterr().out
    assert "prox from the penalty l1=0.4, l2=0 to the penalty l1=0.8, l2=0" in said


def read_everywhere(trainer, run):
    """The trained model from the Trainer, its checkpoint and its export."""
    return trainer.model, *(jdml.load(create, x) for x in (run, trainer.export(run / "out")))


@pytest.mark.slow
def test_a_projection_after_admm_gives_the_constrained_solution(tmp_path):
    admm = consensus_admm(optax.sgd(0.1), "data", every=PERIOD)
    trainer = trainer_with(optax.chain(admm, optax.keep_params_nonnegative()))
    trainer.fit([BATCH], tmp_path, 1000, plot=False)
    exact, norm = scipy.optimize.nnls(np.c_[X, np.ones(len(X))], BATCH[1])
    assert (exact == 0).any()
    for model in read_everywhere(trainer, tmp_path):
        assert kernel(model).min() == 0
        np.testing.assert_allclose(kernel(model)[:, 0], exact[:-1], atol=1e-3)  # not yet converged
    assert trainer.evaluate(BATCH)["loss"] == pytest.approx(norm**2 / 2 / len(X), rel=1e-4)


FREEZE = optax.masked(optax.set_to_zero(), lambda tree: jax.tree.map(lambda x: x.ndim > 1, tree))
FREEZING = {
    "after": lambda: optax.chain(lasso(), FREEZE),
    "before": lambda: optax.chain(
        FREEZE, consensus_admm(optax.adam(0.1), "data", every=PERIOD, over_relaxation=1.7)
    ),
    "inside": lambda: consensus_admm(
        optax.chain(FREEZE, optax.sgd(0.1, 0.5)), "data", every=PERIOD, prox=prox_l1(0.1)
    ),
    "after elastic averaging": lambda: optax.chain(
        optax.sgd(0.1), elastic_average("data", PERIOD, 0.1), FREEZE
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("place", FREEZING)
def test_frozen_weights_keep_their_bits(place, tmp_path):
    # The mean of seven equal numbers is often rounded to another one.
    options = {"mesh": {"data": 7}, "devices": jax.devices()[:7], "console": Console(quiet=True)}
    batch, first = jax.tree.map(lambda x: x[:56], BATCH), create()
    trainer = jdml.Trainer(create, loss_fn, FREEZING[place](), batch, **options)
    trainer.fit([batch], tmp_path, 4 * PERIOD + 2, plot=False)
    for model in read_everywhere(trainer, tmp_path):
        np.testing.assert_array_equal(kernel(model), kernel(first))
        assert model.bias[0] != first.bias[0]


@pytest.mark.slow
def test_a_mask_tree_spares_weights_from_the_penalty_and_is_compared_at_a_resume(tmp_path, capsys):
    for steps, spared in ((4, "bias"), (8, "kernel")):
        prox = prox_l1(1e3, {name: name != spared for name in ("kernel", "bias")})
        optimizer = consensus_admm(optax.sgd(0.1), "data", 1.0, 2, prox)
        trainer = jdml.Trainer(create, loss_fn, optimizer, BATCH)
        trainer.fit([BATCH], tmp_path, steps, plot=False)
        weights = nnx.to_pure_dict(nnx.state(trainer.model))
        assert [name for name, x in weights.items() if x.any()] == [spared]
    assert "on bias to the penalty l1=1000, l2=0 except on kernel" in capsys.readouterr().out


def push_sum_in_numpy(weights, num_steps):
    """Returns the kernel of ``sum(x_i) / sum(w_i)``, after SGD with push-sum over ``one_way``."""
    # Each of four workers keeps one share, and sends one to the next. Worker 0 also sends to 2.
    mixing = np.eye(4) + np.roll(np.eye(4), 1, axis=0)
    mixing[2, 0] = 1
    mixing /= mixing.sum(axis=0)
    inputs = np.append(X, np.ones((64, 1)), axis=1).reshape(4, 16, 21)  # the last is the bias's
    targets = BATCH[1].reshape(4, 16)
    x, w = np.tile(weights, (4, 1)), np.ones((4, 1))
    for _ in range(num_steps):
        errors = np.einsum("kni,ki->kn", inputs, x / w) - targets
        x = mixing @ (x - 0.1 * np.einsum("kni,kn->ki", inputs, errors) / 16)
        w = mixing @ w
    trained = x.sum(axis=0) / w.sum()
    assert abs(trained - (x / w).mean(axis=0)).max() > 1e-3  # the plain mean is another model
    return trained[:-1, None]


@pytest.mark.slow
def test_the_trained_model_of_push_sum_is_the_weighted_mean_for_every_reader(tmp_path):
    tx, run = optax.chain(optax.sgd(0.1), push_sum("data", one_way)), tmp_path / "run"
    trainer = trainer_with(tx)
    trainer.fit([BATCH], run, 3, plot=False)
    mesh = make_mesh({"data": 4}, devices=jax.devices()[:4])
    init_state, step = make_step(lambda model, batch, key: loss_fn(model, batch), tx, mesh)
    state = init_state(create())
    for _ in range(3):
        state, _ = step(state, BATCH)
    models = {
        "Trainer": trainer.model,
        "make_step": step.consensus(state)[0],
        "jdml.load": jdml.load(create, run),
        "Trainer.export": jdml.load(create, trainer.export(tmp_path / "out")),
        "jdml export": find_run(run).newest.restore_into(init(create, mesh, Rules())),
    }
    expected = push_sum_in_numpy(np.append(kernel(create()), np.float64(0)), 3)
    for reader, model in models.items():  # NumPy computes in float64.
        np.testing.assert_allclose(kernel(model), expected, atol=1e-6, err_msg=reader)
