"""A loss gets ``step`` and ``ema_model`` as a plain Flax loop would pass them."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

from jdml.aggregate import average_params, mean_gradients
from jdml.train import Privacy
from jdml.train.running.settings import HookResult
from tests.trainer.programs import assert_same
from tests.trainer.small_models import SGD, X, linear, squares, trainer_of

slow = functools.partial(pytest.param, marks=pytest.mark.slow)


def with_batch_norm():
    rngs = nnx.Rngs(0)
    return nnx.Sequential(nnx.Linear(4, 4, rngs=rngs), nnx.BatchNorm(4, momentum=0.5, rngs=rngs))


def four_layers():
    rngs = nnx.Rngs(0)
    return nnx.Sequential(*(x for _ in range(4) for x in (nnx.Linear(4, 4, rngs=rngs), jnp.tanh)))


def mean_teacher(model, x, step, ema_model):
    outputs = model(x)
    consistency = jnp.mean((outputs - ema_model(x**2)) ** 2)
    return jnp.mean((outputs - x) ** 2) + jnp.minimum(step / 2, 1) * consistency


@functools.cache
def plain_mean_teacher(create):
    @nnx.jit
    def train(model, teacher, optimizer, step):
        optimizer.update(model, nnx.grad(mean_teacher)(model, X, step, nnx.clone(teacher)))
        rate = 1 - jnp.minimum(0.3, (2 + step) / (11 + step))
        nnx.update(teacher, optax.incremental_update(nnx.state(model), nnx.state(teacher), rate))

    model, teacher = create(), create()
    optimizer = nnx.Optimizer(model, SGD, wrt=nnx.Param)
    for step in range(4):
        train(model, teacher, optimizer, step)
    return model, teacher


@pytest.mark.parametrize(
    ("create", "options"),
    [
        (with_batch_norm, {}),
        slow(four_layers, {"tx": optax.chain(mean_gradients("data"), SGD), "accumulate": 2}),
        slow(four_layers, {"mesh": {"stage": 2}}),
    ],
)
def test_a_mean_teacher_with_a_warm_up_equals_the_plain_loop(create, options):
    trainer = trainer_of(create, mean_teacher, ema=0.3, **options)
    for _ in range(4):
        trainer.step(X)
    model, teacher = map(nnx.clone, plain_mean_teacher(create))
    assert_same(trainer.model, model)
    assert_same(trainer.ema_model, teacher)
    teacher.eval()
    expected = jax.jit(mean_teacher)(teacher, X, 4, nnx.clone(teacher))
    assert trainer.evaluate(X)["loss"] == pytest.approx(float(expected), rel=1e-4)
    if options:
        assert trainer.verify(X)


@pytest.mark.slow
def test_the_teacher_draws_its_own_dropout_masks():
    def create():
        return nnx.Sequential(linear(), nnx.Dropout(0.5, rngs=nnx.Rngs(0)))

    def loss_fn(model, x, ema_model):
        student, teacher = model(x), ema_model(x)
        return jnp.mean((student - teacher) ** 2), {
            "same": ((student == 0) == (teacher == 0)).mean()
        }

    trainer = trainer_of(create, loss_fn, ema=0.3, accumulate=2)
    assert 0.25 < trainer.step(X)["same"] < 0.75  # independent masks agree in half of their places
    assert trainer.verify(X)


def counting(model, x, step):
    return squares(model, x), {"seen": step.astype(float)}


@pytest.mark.slow
@pytest.mark.usefixtures("without_pictures")
def test_step_follows_skips_jumps_resumes_and_the_best_model(tmp_path):
    def create(loss_fn=counting):
        tx = optax.chain(SGD, average_params("data", every=2))
        return trainer_of(linear, loss_fn, tx, skip_not_finite=True, local_steps=True)

    def jump(state, number, *_):
        return HookResult(state._replace(step=state.step + 4), 5) if number == 1 else None

    options = {"validation": X, "eval_every": 2, "best": "val_seen", "best_mode": "min"}
    create().fit([X], tmp_path / "a", 2, **options)
    rows = (trainer := create()).fit([X], tmp_path / "a", 4, **options).rows
    assert [row["seen"] for row in rows] == [0, 1, 2, 3]
    assert [row["val_seen"] for row in rows[1::2]] == [2, 4]
    assert trainer.evaluate(X)["seen"] == trainer.step(X)["seen"] == 2
    assert trainer.step(X * np.nan)["skipped"] == 1
    assert trainer.step(X)["seen"] == 4
    rows = trainer.fit([X], tmp_path / "b", 6, between=jump, validation=X, eval_every=1).rows
    assert [(row["seen"], row["val_seen"]) for row in rows] == [(0, 5), (5, 6)]
    create(squares).save(tmp_path / "c")
    with pytest.raises(ValueError, match="started without the argument step"):
        trainer.restore(tmp_path / "c")


def test_arguments_that_get_no_value_are_named():
    with pytest.raises(ValueError, match="takes ema_model, but there is no moving average"):
        trainer_of(linear, mean_teacher)
    privacy = Privacy(clip_norm=1.0, noise_multiplier=1.0, expected_batch_size=8)
    with pytest.raises(ValueError, match="takes step, which a private step"):
        trainer_of(linear, counting, privacy=privacy)
    trainer = trainer_of(linear, lambda model, x, step=0: squares(model, x))
    assert "keeps its default for step" in str(trainer.explain())


def test_a_loss_may_name_types_that_only_type_checkers_import():
    def annotated(model: Undefined, x: Undefined):  # noqa: F821
        return squares(model, x)

    losses = [trainer_of(linear, loss_fn).step(X)["loss"] for loss_fn in (annotated, squares)]
    assert losses[0] == losses[1]
