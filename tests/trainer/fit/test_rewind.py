"""Runs that continue from an earlier checkpoint, and the checkpoints that are kept for this."""

import numpy as np
import optax
import pytest
from flax import nnx

import jdml
from jdml.train import Checkpointer
from tests.trainer.small_models import X, linear, squares, trainer_of

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("without_pictures")]

BATCHES = [X + number for number in range(5)]
ADAM = optax.adam(optax.linear_schedule(0.1, 0.0, 20))


def create():
    return nnx.Sequential(linear(), nnx.Dropout(0.5, rngs=nnx.Rngs(1)))


def plain_losses(numbers):
    @nnx.jit
    def step(model, optimizer, x):
        loss, gradients = nnx.value_and_grad(squares)(model, x)
        optimizer.update(model, gradients)
        return loss

    model = create()
    optimizer = nnx.Optimizer(model, ADAM, wrt=nnx.Param)
    return [step(model, optimizer, BATCHES[number % 5]) for number in numbers]


def steps_in(folder):
    return Checkpointer(folder / "checkpoints", read_only=True).steps()


def files_in(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


@pytest.fixture(scope="module")
def trainer():
    return trainer_of(create, squares, ADAM)


@pytest.fixture(scope="module")
def original(trainer, tmp_path_factory):
    folder = tmp_path_factory.mktemp("original")
    trainer.fit(BATCHES, folder, 7, keep=1, keep_every=3, plot=False)
    trainer.fit(BATCHES, folder, 10, plot=False)  # the run remembers both options
    before = files_in(folder)
    yield folder
    assert files_in(folder) == before


def test_every_third_step_is_saved_and_kept(original):
    assert steps_in(original) == [3, 6, 9, 10]


def test_a_rewound_run_skips_once_and_equals_the_plain_loop(trainer, original, tmp_path):
    for num_steps in 5, 8:  # like two starts of a script
        assert trainer.restore(original, step=3) == 3
        trainer.fit(BATCHES, tmp_path / "a", num_steps, skip_batches=1)
    assert steps_in(tmp_path / "a") == [3, 6, 8]
    trainer.restore(original, step=6)
    with pytest.raises(ValueError, match="already holds a run at step 8"):
        trainer.fit(BATCHES, tmp_path / "a", 9)
    trainer.restore(tmp_path / "a", step=6)  # a second spike
    rows = trainer.fit(BATCHES, tmp_path / "b", epochs=2, skip_batches=1).rows
    expected = plain_losses([0, 1, 2, 4, 5, 6, 8, 9])
    np.testing.assert_allclose([row["loss"] for row in rows], expected, rtol=1e-5)  # float32


def test_the_original_run_is_never_overwritten(trainer, original):
    with pytest.raises(FileNotFoundError, match="step 4; the nearest are 3, 6, 9, 10"):
        trainer.restore(original, step=4)
    trainer.restore(original, step=9)
    for batch in BATCHES[:2]:
        trainer.step(batch)
    for call in lambda: trainer.fit(BATCHES, original, 12), lambda: trainer.save(original):
        with pytest.raises(ValueError, match=r"rewound to step 9 .* Give a new folder"):
            call()


def test_a_rewound_run_explains_its_epochs_and_an_earlier_best_model(tmp_path, capsys):
    trainer = jdml.Trainer(np.float32(0), lambda w, x: (w * x).mean(), ADAM, X, mesh={"data": 1})
    options = {"validation": -abs(X), "best": "val_loss", "keep_every": 1}
    trainer.fit([abs(X)], tmp_path / "a", epochs=2, **options)
    for epochs in 1, 2, 3:
        trainer.restore(tmp_path / "a", step=2)
        trainer.fit([abs(X)], tmp_path / "b", epochs=epochs, **options)
        printed = capsys.readouterr().out
        assert ("epochs= is the total" in printed) == (epochs < 3)
        assert "the original run's best/" in printed
