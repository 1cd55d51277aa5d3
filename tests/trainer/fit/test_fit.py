"""Epochs, patience and the user's evaluations, beside plain loops; and beginners' mistakes."""

import signal

import jax
import numpy as np
import optax
import pytest
from flax import nnx

import jdml
from jdml.aggregate import mean_gradients
from jdml.models import add_lora
from jdml.train.running.settings import HookResult
from tests.support.one_weight import SGD, make, rows, saved_steps, weight

pytestmark = pytest.mark.usefixtures("without_pictures")

SHORT = np.float32([[1], [2], [6]])


@pytest.mark.parametrize("own_losses", [False, True])
def test_epochs_train_on_every_batch_and_evaluate_after_each(tmp_path, capsys, own_losses):
    optimizer = optax.chain(mean_gradients("data"), SGD) if own_losses else SGD
    trainer = make(optimizer, loss_per_part=own_losses)

    def seen(trainer):
        return {"w": weight(trainer), "text": "a sample"}

    for epochs in 0.5, 2:
        result = trainer.fit([rows(1), SHORT], tmp_path, epochs=epochs, on_evaluation=seen)
    plain = [0.0]
    for batch in [rows(1), SHORT] * 2:
        plain.append((plain[-1] + batch.mean()) / 2)
    logged = {row["epoch"]: row["val_w"] for row in result.rows if "val_text" in row}
    assert logged == pytest.approx({0.5: plain[1], 1: plain[2], 2: plain[4]})
    assert ("copies of it" in capsys.readouterr().out) == own_losses


def test_patience_counts_across_a_signal_at_the_best_step(tmp_path, capsys):
    calls = []

    def score(trainer):
        calls.append(trainer.step_number)
        return {"near": {"score": -abs(weight(trainer) - 0.75)}}

    def interrupt(state, step, metrics, stopping):
        if step == 2 and metrics is not None:
            signal.raise_signal(signal.SIGINT)

    options = {"epochs": 9, "on_evaluation": score, "best": "val_near/score", "best_mode": "max"}
    assert not make().fit([rows(1)], tmp_path, patience=2, between=interrupt, **options).finished
    assert saved_steps(tmp_path) == [1, 2]  # the first is that of a new best
    trainer = make()
    for patience, last in (2, 4), (2, 4), (3, 5):
        result = trainer.fit([rows(1)], tmp_path, patience=patience, **options)
        assert (result.finished, result.step, weight(trainer)) == (True, 2, 0.75)
        assert calls == list(range(1, last + 1))
        assert f"stopped early at step {last}" in capsys.readouterr().out


def test_a_resumed_run_takes_the_evaluation_that_a_signal_has_put_off(tmp_path):
    def interrupt(state, step, metrics, stopping):
        if step == 1 and metrics is not None:
            signal.raise_signal(signal.SIGINT)

    options = {"on_evaluation": lambda x: {"w": weight(x)}, "eval_every": 1}
    assert not make().fit([rows(1)], tmp_path, 2, between=interrupt, **options).finished
    result = make().fit([rows(1)], tmp_path, 2, **options)
    assert [row["val_w"] for row in result.rows] == [0.5, 0.75]


def test_a_hook_that_stops_the_run_leaves_the_best_weights(tmp_path):
    trainer, stop = make(), lambda state, step, *_: HookResult(state, step, stop=step == 3)
    options = {"on_evaluation": lambda x: {"w": weight(x)}, "best": "val_w", "eval_every": 2}
    with pytest.raises(ValueError, match="pass best_mode='max'"):
        trainer.fit([rows(1)] * 2, tmp_path, 9, between=stop, **options)
    result = trainer.fit([rows(1)] * 2, tmp_path, 9, between=stop, best_mode="min", **options)
    assert (weight(trainer), result.rows[-1]["val_w"], result.rows[-1]["epoch"]) == (
        0.75,
        0.875,
        1.5,
    )


def test_a_donating_run_leaves_only_its_result_on_the_devices(tmp_path):
    mesh = jdml.make_mesh({"data": 2}, devices=jax.devices()[:2])
    for num_steps in 1, 2:  # a new run, and a resumed one
        given = jax.device_put(np.zeros(37, np.float32), jax.NamedSharding(mesh, jax.P()))
        trainer = make(optax.adam(0.5), {"w": given}, mesh=mesh)
        trainer.fit([rows(1)], tmp_path, num_steps, donate=True)
        assert given.is_deleted()
    buffers = {
        shard.data.unsafe_buffer_pointer()
        for x in jax.live_arrays()
        if x.shape == (37,)
        for shard in x.addressable_shards
    }
    assert len(buffers) <= 2 * mesh.size  # the first trainer may not have been collected yet
    assert weight(trainer) == pytest.approx(0.966, abs=1e-3)
    assert trainer.step_number == 2
    with pytest.raises(ValueError, match="freed the optimizer's state"):
        trainer.step(rows(1))


def generate():
    yield rows(1)


@pytest.fixture(scope="module")
def of_pairs():
    def loss_fn(model, batch):
        return ((model(batch[0]) - batch[1]) ** 2).mean()

    def model():
        return nnx.Linear(1, 1, rngs=nnx.Rngs(0))

    return jdml.Trainer(model, loss_fn, SGD, PAIR, mesh={"data": 1})


PAIR = rows(0), rows(1)


@pytest.mark.parametrize(
    ("batches", "options", "message"),
    [
        (PAIR, {}, "is a single array"),
        (list(zip(*PAIR, strict=True)), {}, "is a single row"),
        (generate, {}, "generator function generate; call it"),
        (lambda: [PAIR], {}, "does not take a step's number"),
        (lambda number: PAIR, {}, "Give steps_per_epoch="),
        ([], {}, "is empty"),
        ([PAIR], {"num_steps": 3}, "both num_steps and epochs"),
        ([PAIR], {"patience": 3}, "patience= needs validation="),
        ([PAIR], {"on_evaluation": lambda: {}}, "a function of the trainer"),
        ([PAIR], {"validation": PAIR, "best": "val_auc"}, "the validation gives val_loss"),
        ([PAIR], {"on_evaluation": print, "best": "auc"}, "pass best='val_auc'"),
    ],
)
def test_mistakes_are_refused_before_anything_is_written(
    of_pairs, tmp_path, batches, options, message
):
    with pytest.raises(ValueError, match=message):
        of_pairs.fit(batches, tmp_path / "run", epochs=1, **options)
    assert not (tmp_path / "run").exists()


def test_a_list_like_the_example_tuple_is_one_batch(of_pairs):
    assert of_pairs.evaluate(list(PAIR)) == {"loss": 1}


def test_adapters_are_not_read_with_another_alpha(tmp_path):
    def create(alpha):
        return add_lora(nnx.Sequential(nnx.Linear(1, 1, rngs=nnx.Rngs(0))), 1, alpha=alpha)

    def trainer(alpha):
        return jdml.Trainer(create(alpha), lambda model, x: model(x).mean(), SGD, rows(1), mesh={})

    (first := trainer(3)).save(tmp_path / "run")
    for source in tmp_path / "run", first.export(tmp_path / "export"):
        with pytest.raises(ValueError, match="with alpha 3"):
            jdml.load(create(1), source)
    with pytest.raises(ValueError, match="Give add_lora the run's values"):
        trainer(1).restore(tmp_path / "run")


def test_predict_names_its_mistakes(of_pairs):
    with pytest.raises(ValueError, match="Pass the inputs alone"):
        of_pairs.predict({"x": rows(0), "y": rows(1)})

    def predict():
        return of_pairs.predict(PAIR, lambda model, batch: batch[0])

    predict(), predict()
    with pytest.warns(UserWarning, match="compiled each time"):
        predict()


def test_columns_of_text_are_left_out_with_one_line(capsys):
    batch = {
        "x": rows(2),
        "name": [[], ["a"]] * 4,
        "pair": (rows(0), np.array([np.nan, "b"] * 4, object)),
    }

    def loss_fn(model, batch):
        return ((model["w"] - batch["x"]) ** 2).mean()

    trainer = jdml.Trainer({"w": 0.0}, loss_fn, SGD, batch, mesh={"data": 1})
    assert (trainer.step(batch)["loss"], trainer.evaluate([batch])["loss"]) == (4, 1)
    assert capsys.readouterr().out.count("holds text, and is left out") == 2
