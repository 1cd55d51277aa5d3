"""The number of times that the user's functions are traced, and their errors' tracebacks."""

import traceback
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import jdml
from jdml.sharding import Rules
from jdml.train.saving.reading import newest_record
from jdml.trainer.state.lineage import checkpoint_folder
from jdml.weights import initial
from tests.trainer.small_models import X, linear, squares, trainer_of

FSDP = {"mesh": {"fsdp": 2}}


@pytest.mark.quick("fsdp")
@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "rows"),
    [
        pytest.param(FSDP, [8], id="fsdp"),
        pytest.param({"mesh": None}, [8], id="planned"),
        pytest.param(FSDP | {"precision": "bfloat16", "ema": 0.9}, [8], id="rewritten"),
        pytest.param(FSDP | {"accumulate": 2}, [8], id="micro-batches"),
        pytest.param(FSDP | {"rules": Rules(batch="fsdp")}, [8, 8], id="rules"),
    ],
)
def test_the_loss_runs_once_for_each_context(options, rows):
    seen = []

    def loss_fn(model, x):
        seen.append(len(x))
        return jnp.mean(jax.nn.relu(model(x)) ** 2)

    trainer = trainer_of(linear, loss_fn, **options)
    trainer.lower()
    assert seen == rows


def test_the_optimizer_is_traced_once_for_all_weights():
    seen = []

    def update(gradients, params):
        seen.append(len(jax.tree.leaves(gradients)))
        return gradients

    weights = {name: X[0] for name in "abc"}
    tx = optax.chain(optax.stateless(update), optax.adamw(0.1))
    trainer_of(weights, lambda w, x: jnp.sum(x * sum(w.values())), tx).lower()
    assert seen == [1, 3]


@pytest.mark.slow
def test_a_custom_derivative_may_close_over_the_batch():
    def loss_fn(weight, x):
        scaled = jax.custom_vjp(lambda w: w)
        scaled.defvjp(lambda w: (w, None), lambda _, g: (g * x[0],))
        return jnp.sum(scaled(weight))

    trainer = trainer_of(X[1], loss_fn, optax.sgd(1.0))
    trainer.step(X)
    assert jnp.array_equal(trainer.model, X[1] - X[0])


@pytest.mark.slow
@pytest.mark.parametrize("num_steps", [0, 1])
def test_an_error_of_the_loss_in_a_step_has_a_short_traceback(num_steps):
    problems = []

    def loss_fn(model, x):
        assert not problems
        return own_rule(squares(model, x))  # so that the step cannot replay the first trace

    own_rule = jax.custom_jvp(lambda x: x)
    own_rule.defjvps(lambda g, *_: g)
    trainer = trainer_of(linear, loss_fn, **FSDP)
    for _ in range(num_steps):
        trainer.step(X)
    problems.append("The constructor has already called the loss.")
    with pytest.raises(AssertionError) as raised:
        trainer.step(X[:4])
    files = [Path(frame.filename) for frame in traceback.extract_tb(raised.tb)]
    assert sum(file.is_relative_to(Path(jdml.__file__).parent) for file in files) <= 16


@pytest.mark.slow
def test_a_restart_creates_first_weights_only_if_their_function_has_changed(tmp_path, monkeypatch):
    calls, create = [], initial.create_arrays
    monkeypatch.setattr(initial, "create_arrays", lambda *args: calls.append(1) or create(*args))

    def start(seed, num_steps):
        calls.clear()
        trainer = trainer_of(lambda: nnx.Linear(4, 4, rngs=nnx.Rngs(seed)), squares)
        trainer.fit([X], tmp_path, num_steps, plot=False)
        return len(calls), newest_record(checkpoint_folder(tmp_path))["inputs"]["initial"]

    first, same, other = start(0, 1), start(0, 2), start(1, 3)
    assert (first[0], same[0], other[0]) == (1, 0, 1)
    assert same[1] == first[1]
    assert other[1]["params/kernel"] != first[1]["params/kernel"]


def test_a_teacher_that_is_loaded_after_the_constructor_counts():
    teacher = nnx.Linear(4, 4, rngs=nnx.Rngs(1))
    trainer = trainer_of(linear, lambda model, x: squares(model, x) + teacher(x).mean(), mesh={})
    teacher.bias[...] = jnp.full(4, 100.0)
    expected = float(squares(linear(), X) + teacher(X).mean())
    assert float(trainer.step(X)["loss"]) == pytest.approx(expected, rel=1e-5)


def test_a_number_that_only_other_shapes_would_see_gets_a_warning():
    scale = [1.0]
    trainer = trainer_of(linear, lambda model, x: scale[0] * squares(model, x), mesh={})
    scale[0] = 0.1
    with pytest.warns(UserWarning, match="a Python value that loss_fn reads has changed"):
        trainer.step(X[:4])


@pytest.mark.slow
def test_each_fit_trains_and_validates_the_present_loss(tmp_path, capsys):
    outside = {
        "factor": 1.0,
        "sign": 1.0,
        "power": 2,
        "device": jnp.zeros(4),
        "host": np.zeros(4, "f"),
    }
    changes = [
        lambda: outside.update(device=jnp.zeros(4)),  # equal values are no change
        lambda: outside.update(factor=0.5),
        lambda: outside.update(power=4),
        lambda: outside.update(device=jnp.ones(4)),
        lambda: outside["host"].fill(-2),
        lambda: outside.update(sign=-1.0),
    ]
    reverse = jax.custom_vjp(lambda x: x)
    reverse.defvjp(lambda x: (x, None), lambda _, g: (outside["sign"] * g,))

    def loss_fn(w, x):
        error = reverse(w) - x - outside["device"] - outside["host"]
        return outside["factor"] * jnp.mean(error ** outside["power"])

    w, adam = X[0], optax.adam(0.1)
    state, trainer = adam.init(w), jdml.Trainer(w, loss_fn, adam, X, mesh={"data": 2})
    for number, change in enumerate([lambda: None, *changes]):
        change()
        rows = trainer.fit([X], tmp_path, 2 * number + 1, validation=[X], plot=False).rows
        trainer.step(X)  # the next fit keeps this step
        for is_validated in True, False:
            update, state = adam.update(jax.grad(loss_fn)(w, X), state)
            w = w + update
            if is_validated:
                assert rows[-1]["val_loss"] == pytest.approx(float(loss_fn(w, X)), rel=1e-5)
    assert capsys.readouterr().out.count("traced and compiled again") == 5


@pytest.mark.slow
def test_a_loss_that_needs_the_mesh_has_not_changed(tmp_path, capsys):
    def loss_fn(w, x):
        return jnp.mean(jax.lax.with_sharding_constraint(w - x, jax.P("data")) ** 2)

    jdml.Trainer(X[0], loss_fn, optax.sgd(0.1), X, mesh={"data": 2}).fit([X], tmp_path, 1)
    assert "traced and compiled again" not in capsys.readouterr().out


@pytest.mark.slow
def test_a_number_that_only_the_validation_would_see_gets_a_warning(tmp_path):
    scale = [1.0]

    def batches():
        yield X
        scale[0] = 0.1
        yield X

    trainer = trainer_of(linear, lambda model, x: scale[0] * squares(model, x), mesh={})
    with pytest.warns(UserWarning, match="but the validation may get the new one"):
        trainer.fit(batches(), tmp_path, 2, validation=[X], eval_every=2, plot=False)
