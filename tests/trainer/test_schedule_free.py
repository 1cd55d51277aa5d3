"""With a schedule-free optimizer, the Trainer's model is that of Optax's evaluation weights."""

import io

import jax
import numpy as np
import optax
import pytest
from optax.contrib import ScheduleFreeState, schedule_free_eval_params, schedule_free_sgd
from rich.console import Console

import jdml
from jdml.aggregate import average_params, consensus_admm, mean_gradients
from tests.trainer.programs import LINEAR, batch_at, make

pytestmark = pytest.mark.slow

FREE = optax.contrib.schedule_free_adamw(0.3, warmup_steps=2)
ONLY_W = {"w": True, "b": False}


def train_plainly(tx, num_steps, converted=("w", "b")):
    """Returns the training weights after each step, and the last evaluation weights."""
    params = LINEAR.create()
    state = tx.init(params)

    @jax.jit
    def step(params, state, batch):
        updates, state = tx.update(jax.grad(LINEAR.loss_fn)(params, batch), state, params)
        return optax.apply_updates(params, updates), state

    history = [params]
    for number in range(num_steps):
        params, state = step(params, state, batch_at(number))
        history.append(params)
    nodes = jax.tree.leaves(state, is_leaf=lambda x: isinstance(x, ScheduleFreeState))
    (free,) = (x for x in nodes if isinstance(x, ScheduleFreeState))
    model = dict(params)
    for name in converted:
        model[name] = schedule_free_eval_params(free._replace(z=free.z[name]), params[name])
        assert np.abs(model[name] - params[name]).max() > 1e-3
    return history, model


def assert_close(found, expected):
    for name, value in expected.items():  # The batch is summed in another order.
        np.testing.assert_allclose(found[name], value, atol=2e-5)


SGD_FREE = schedule_free_sgd(0.2)
FREEZE_B = optax.freeze({"w": False, "b": True})
# The Trainer's optimizer and options, the plain loop's optimizer, and the weights that it converts.
SETUPS = {
    "chain": (optax.chain(optax.clip(1.0), FREE), {"zero": 1}, None, "wb"),
    "partition": (optax.partition({True: FREE, False: optax.sgd(0.1)}, ONLY_W), {}, None, "w"),
    "injected": (optax.inject_hyperparams(schedule_free_sgd)(0.2, b1=0.8), {}, None, "wb"),
    "multi-steps": (optax.MultiSteps(SGD_FREE, 2).gradient_transformation(), {}, None, "wb"),
    "frozen": (FREE, {"frozen": "b"}, optax.chain(FREE, FREEZE_B), "w"),
    "frozen by the chain": (optax.chain(FREE, FREEZE_B), {}, None, "w"),
    "equal workers": (optax.chain(mean_gradients("data"), FREE), {}, FREE, "wb"),
    # SGD is linear, so the workers' means follow one device.
    "local SGD": (optax.chain(SGD_FREE, average_params("data", 1)), {}, SGD_FREE, "wb"),
}


@pytest.mark.parametrize("name", SETUPS)
def test_a_resumed_run_gives_the_evaluation_weights(name, tmp_path):
    tx, options, plain_tx, converted = SETUPS[name]
    _, expected = train_plainly(plain_tx or tx, 6, converted)
    validation = batch_at(9)
    for num_steps in 3, 6:
        trainer = make(LINEAR, tx, mesh={"data": 2}, **options)
        result = trainer.fit(batch_at, tmp_path, num_steps, validation=validation, plot=False)
    for model in trainer.model, result.params, jdml.load(LINEAR.create(), tmp_path):
        assert_close(model, expected)
    loss = pytest.approx(float(LINEAR.loss_fn(expected, validation)), rel=1e-4)
    assert trainer.evaluate(validation)["loss"] == loss
    assert result.rows[-1]["val_loss"] == loss


def test_the_best_model_and_the_export_have_them_and_training_does_not(tmp_path):
    trainer = make(LINEAR, FREE, mesh={"data": 2})
    _, expected = train_plainly(FREE, 3)
    batch = batch_at(9)
    batch["y"] = np.asarray(batch["x"] @ expected["w"] + expected["b"])
    result = trainer.fit(batch_at, tmp_path, 4, validation=batch, best="val_loss", plot=False)
    assert result.step == 3
    assert_close(jdml.load(LINEAR.create, tmp_path, step="best"), expected)
    assert_close(jdml.load(LINEAR.create, trainer.export(tmp_path / "model")), expected)
    trainer.restore(tmp_path)
    history, _ = train_plainly(FREE, 4)
    assert trainer.verify(batch)
    loss = pytest.approx(float(LINEAR.loss_fn(history[-1], batch)), rel=1e-4)
    assert trainer.step(batch)["loss"] == loss


def test_a_moving_average_follows_the_training_weights(tmp_path):
    trainer = make(LINEAR, FREE, mesh={"data": 2}, ema=0.1)  # The warm-up ends at this decay.
    with pytest.warns(jdml.ResultWarning, match="leave out ema="):
        trainer.fit(batch_at, tmp_path, 4, plot=False)
    history, expected = train_plainly(FREE, 4)
    average = history[0]
    for params in history[1:]:
        average = optax.incremental_update(params, average, 0.9)
    for model in trainer.ema_model, jdml.load(LINEAR.create, tmp_path):
        assert_close(model, average)
    for model in trainer.model, jdml.load(LINEAR.create, tmp_path, ema=False):
        assert_close(model, expected)


@pytest.mark.parametrize(
    ("tx", "reason"),
    [(optax.flatten(FREE), "flattens"), (consensus_admm(FREE, "data", 1.0, every=2), "ADMM")],
)
def test_a_model_of_training_weights_is_refused(tx, reason):
    with pytest.raises(ValueError, match=f"no evaluation weights, because .*{reason}"):
        make(LINEAR, tx, mesh={"data": 2})


@pytest.mark.parametrize("uses_fit", [True, False], ids=["fit", "step"])
def test_one_line_says_that_the_model_is_converted(uses_fit, tmp_path):
    console = Console(file=io.StringIO(), width=400)
    trainer = make(LINEAR, SGD_FREE, mesh={"data": 1}, console=console)
    if uses_fit:
        trainer.fit(batch_at, tmp_path, 1, plot=False, donate=True)
    else:
        trainer.step(batch_at(0))
    assert_close(trainer.model, trainer.model)
    assert console.file.getvalue().count("trainer.model already has the evaluation weights") == 1
