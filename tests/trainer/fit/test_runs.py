"""Fitting, resuming, saving, evaluating, predicting and exporting."""

import os
import signal

import jax
import numpy as np
import optax
import pytest
from flax import nnx
from safetensors.numpy import load_file

import jdml
from jdml.models import add_lora
from jdml.train import all_but
from tests.trainer import programs
from tests.trainer.programs import LINEAR, NNX, assert_same, batch_at, make

HELD_OUT = [batch_at(100), batch_at(101, rows=5)]


def joined(batches):
    return jax.tree.map(lambda *parts: np.concatenate(parts), *batches)


def test_a_run_that_a_signal_has_stopped_goes_on_on_another_mesh(tmp_path):
    def interrupted(number):
        if number == 2:
            os.kill(os.getpid(), signal.SIGINT)
        return batch_at(number)

    losses, expected = NNX.alone(optax.sgd(0.1, momentum=0.9), map(batch_at, range(7)))
    first = make(NNX, mesh={"data": 2, "fsdp": 2, "model": 2}).fit(interrupted, tmp_path, 6)
    assert (first.finished, first.step) == (False, 3)
    trainer = make(NNX, mesh={"fsdp": 8})
    rows = trainer.fit(batch_at, tmp_path, 6, validation=iter(HELD_OUT), eval_every=2).rows
    np.testing.assert_allclose([row["loss"] for row in rows], losses[:6], rtol=1e-5)
    assert rows[-1]["val_loss"] == pytest.approx(trainer.evaluate(HELD_OUT)["loss"])
    assert rows[-1]["bytes_per_step"] > 0
    assert (tmp_path / "loss.png").read_bytes().startswith(b"\x89PNG")
    trainer.step(batch_at(6))  # with the momentum of the run
    assert_same(trainer.model, expected, atol=1e-4)


def test_a_loop_of_ones_own_saves_and_restores(tmp_path):
    options = {"frozen": "b", "ema": 0.5}
    first, second = make(LINEAR, **options), make(LINEAR, **options)
    assert second.restore(tmp_path, missing_ok=True) == 0
    with pytest.raises(FileNotFoundError, match="no checkpoint"):
        second.restore(tmp_path)
    first.step(batch_at(0))
    first.save(tmp_path)
    assert second.restore(tmp_path) == 1
    assert first.step(batch_at(1))["loss"] == second.step(batch_at(1))["loss"]
    assert_same(second.ema_model, first.ema_model, atol=0)


@pytest.mark.quick("NNX")
@pytest.mark.parametrize("name", ["NNX", "LINEN", "EQUINOX"])
def test_every_row_counts_once_in_evaluation_mode(name):
    trainer, rows = make(getattr(programs, name), mesh={"fsdp": 8}), joined(HELD_OUT)
    trainer.step(batch_at(0))
    apply = {
        "NNX": lambda model, batch: model(batch["x"]),
        "LINEN": lambda model, batch: programs.LinenNet().apply(model, batch["x"], False),
        "EQUINOX": lambda pair, batch: jax.vmap(pair[0], (0, None))(batch["x"], pair[1])[0],
    }[name]
    model = jax.device_get(trainer.model)
    if name == "NNX":
        model.eval()
    if name == "EQUINOX":
        model = programs.eqx.nn.inference_mode(model[0]), model[1]
    expected = apply(model, rows)
    np.testing.assert_allclose(trainer.predict(HELD_OUT, apply), expected, atol=1e-5)
    loss = float(programs.error(expected, rows))
    assert trainer.evaluate(HELD_OUT)["loss"] == pytest.approx(loss, rel=1e-5)


def test_the_export_is_read_without_jdml(tmp_path):
    trainer = make(NNX, mesh={"fsdp": 8})
    model, found = trainer.model, load_file(trainer.export(tmp_path / "new"))
    assert {"up/kernel", "norm/mean", "ramp"} < set(found)
    np.testing.assert_array_equal(found["up/kernel"], model.up.kernel[...])
    assert trainer.export(tmp_path / "mine.safetensors") == tmp_path / "mine.safetensors"


@pytest.mark.slow
def test_a_run_does_not_resume_with_more_adapters(tmp_path):
    x = np.ones((2, 4), np.float32)

    def trainer(targets):
        rngs = nnx.Rngs(0)
        model = nnx.Sequential(nnx.LinearGeneral(4, 4, rngs=rngs), nnx.Linear(4, 4, rngs=rngs))
        model, frozen = add_lora(model, 2, targets=targets), all_but("lora")
        return jdml.Trainer(
            model, lambda m, x: (m(x) ** 2).mean(), optax.adam(0.1), x, mesh={}, frozen=frozen
        )

    trainer("layers/1").save(tmp_path)
    with pytest.raises(ValueError, match="lacks the adapters"):
        trainer("layers").restore(tmp_path)
