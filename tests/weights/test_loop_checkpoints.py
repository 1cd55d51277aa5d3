"""``load`` reads the model from the checkpoints of a custom loop."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import jdml
from jdml import aggregate
from jdml.aggregate import consensus_admm
from jdml.train import Checkpointer
from tests.aggregate.methods import one_way
from tests.weights.tensors import drawn, error_of, pasted

pytestmark = pytest.mark.slow


def load_best(path):
    return jdml.load({"w": 0.0}, path, step="best")["w"]


@pytest.mark.parametrize("name", ["loop", "best", "checkpoints"])
@pytest.mark.parametrize("best_metric", ["loss", None])  # With None, no record names the rule.
def test_the_best_step_is_never_another_one(name, best_metric, tmp_path):
    with Checkpointer(tmp_path / name, best_metric=best_metric) as saver:
        for number, loss in enumerate([3.0, 1.0, 9.0]):
            saver.save(number, {"w": loss}, metrics={"loss": loss})
    path = saver.folder if name == "loop" else tmp_path
    if best_metric:
        assert load_best(path) == load_best(saver.folder / "1") == 1
        path = saver.folder / "2"
    with pytest.raises(FileNotFoundError, match="recorded as the best"):
        load_best(path)


def test_a_renamed_step_is_read_from_its_folder(tmp_path):
    with Checkpointer(tmp_path) as saver:
        saver.save(3, {"w": 3.0})
    (tmp_path / "3").rename(tmp_path / "7")
    assert jdml.load({"w": 0.0}, tmp_path)["w"] == 3


def save_to_best(run, metrics, **options):
    with Checkpointer(run / "best", **options) as saver:
        for number, values in enumerate(zip(*metrics.values(), strict=True)):
            saver.save(
                number, {"w": float(number)}, metrics=dict(zip(metrics, values, strict=True))
            )


@pytest.mark.parametrize(
    "metrics",
    [{"loss": [3, 2, 1], "lr": [1] * 3}, {"accuracy": [1, 2, 2], "neg_loss": [-3, -2, -1]}],
)
def test_a_loop_may_save_only_when_it_improves(metrics, tmp_path):
    save_to_best(tmp_path, metrics)
    assert load_best(tmp_path) == 2


def test_metrics_that_contradict_the_newest_step_are_not_ignored(tmp_path):
    save_to_best(tmp_path / "mixed", {"loss": [3, 1, 9], "epoch": [1, 2, 3]})
    with pytest.raises(ValueError, match=r"'loss' did not improve.* Pass step=2"):
        load_best(tmp_path / "mixed")
    save_to_best(tmp_path / "rising", {"val_loss": [1, 2]})
    with pytest.raises(FileNotFoundError, match="recorded as the best"):
        load_best(tmp_path / "rising")


def test_two_folders_with_different_best_steps_are_refused(tmp_path):
    save_to_best(tmp_path, {"loss": [2, 1]})
    with Checkpointer(tmp_path / "checkpoints", best_metric="loss") as saver:
        saver.save(5, {"w": 5.0}, metrics={"loss": 0})
    with pytest.raises(ValueError, match=r"fits step 1 in .* and step 5 in"):
        load_best(tmp_path)


def test_an_unrecorded_best_metric_is_known_by_the_step_that_it_has_kept(tmp_path, monkeypatch):
    with monkeypatch.context() as as_in_0_7:
        as_in_0_7.setattr("jdml.train.saving.checkpointer.__version__", "0.7.0")
        as_in_0_7.setattr("jdml.train.saving.retention.RetentionPolicy._find_best", lambda *_: {0})
        save_to_best(tmp_path, {"accuracy": [3, 2, 1]}, keep=1)
    with pytest.raises(FileNotFoundError, match=r"its steps are \[0, 2\]"):
        load_best(tmp_path)


def create_model(seed=0):
    rngs = nnx.Rngs(seed)
    layers = nnx.Linear(4, 4, rngs=rngs), nnx.BatchNorm(4, rngs=rngs), nnx.Dropout(0.1, rngs=rngs)
    model = nnx.Sequential(*layers)
    model.value = nnx.Linear(4, 1, rngs=rngs)  # a checkpoint's paths omit this name
    return model


def get_weights(model):
    return jax.tree.leaves(jax.device_get(nnx.state(model, nnx.Not(nnx.RngState))))


METHODS = {
    "none": lambda tx: tx,
    "admm": lambda tx: aggregate.consensus_admm(tx, "data", every=2),
    "push_sum": lambda tx: optax.chain(tx, aggregate.push_sum("data", one_way)),
}


@pytest.mark.parametrize("method", METHODS)
def test_the_proposed_rename_gives_the_trained_model(method, tmp_path):
    def create():
        model = create_model(1)
        return model, nnx.Optimizer(model, METHODS[method](optax.adam(0.1)), wrt=nnx.Param)

    options = {} if method == "none" else {"workers": "data", "loss_per_part": True}

    @jdml.jit(mesh={"data": 3}, **options)
    def step(model, optimizer, x):
        optimizer.update(model, jdml.grad(lambda model: (model(x) * x).mean())(model))

    state = step.init(create, drawn(12, 4))
    for _ in range(3):
        step(*state, drawn(12, 4))
    with Checkpointer(tmp_path) as saver:
        saver.save(3, state)
    if options:
        with pytest.raises(ValueError, match=r"step\.consensus"):
            jdml.export(state[0].layers[0], tmp_path / "out")
        state = step.consensus(state)
    table = pasted(error_of(create_model, tmp_path))
    assert table == {"rename": {"^0/": ""}}
    expected = get_weights(state[0])
    # The workers are summed in another order.
    for found, weight in zip(
        get_weights(jdml.load(create_model, tmp_path, **table)), expected, strict=True
    ):
        np.testing.assert_allclose(found, weight, atol=1e-6)
    file = jdml.export(state[0], tmp_path / "out")
    np.testing.assert_equal(get_weights(jdml.load(create_model, file)), expected)


PARAMS = {"w": drawn(2)}
AVERAGE = {"w": -drawn(2)}
VARIABLES = {"params": PARAMS, "batch_stats": {"mean": drawn(3)}}
STATE = VARIABLES | {"ema": AVERAGE, "step": 7, "opt_state": {"w": 2 * drawn(2)}}


@pytest.mark.parametrize(
    ("expected", "table"),
    [
        (PARAMS, {}),
        (VARIABLES, {"skip": "^ema/"}),
        (STATE, {}),
        (AVERAGE, {"rename": {"^ema/": ""}, "skip": "^params/|^batch_stats/"}),
        ({"params": PARAMS}, {"rename": {"^": "params/"}}),
        ({"v": drawn(2)}, {"rename": {"w": "v"}.__getitem__}),
    ],
)
def test_any_part_of_a_train_state_is_read(expected, table, tmp_path):
    with Checkpointer(tmp_path) as saver:
        saver.save(7, STATE)
    zeros = jax.tree.map(lambda x: x * 0, expected)
    np.testing.assert_equal(jax.device_get(jdml.load(zeros, tmp_path, **table)), expected)


@pytest.mark.slow
def test_all_paths_of_a_tied_weight_give_admms_consensus(tmp_path):
    def create_model():
        weight = nnx.Param(jnp.eye(2))
        return nnx.Dict(embed=weight, head=weight)

    def create():
        model = create_model()
        tx = consensus_admm(optax.sgd(0.1), "data", rho=1.0, every=2)
        return model, nnx.Optimizer(model, tx, wrt=nnx.Param)

    @jdml.jit(mesh={"data": 2}, workers="data")
    def step(model, optimizer, x):
        grads = jdml.grad(lambda model: (x @ model.embed @ model.head).mean())(model)
        optimizer.update(model, grads)

    x = np.arange(8, dtype=np.float32).reshape(4, 2)
    state = step.init(create, x)
    for _ in range(3):  # Within a round, the workers' mean is not the consensus.
        step(*state, x)
    with Checkpointer(tmp_path) as saver:
        saver.save(3, state)
    loaded = jdml.load(create_model, tmp_path, rename={"^0/": ""})
    np.testing.assert_array_equal(loaded.head[...], step.consensus(state)[0].head[...])
