"""A run that was stopped, skipped its steps or lost its privacy does not look successful."""

import json
import math
import subprocess
import sys
import types

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from etils import epath
from rich.console import Console

import jdml
from jdml.aggregate import mean_gradients
from jdml.cli import checkpoint
from jdml.train import DIVERGED, NotFiniteError, PoissonSampler, make_step, run
from jdml.train.privacy.guarantee import PrivacyGuarantee, is_privacy_void
from jdml.train.running.skips import SkipCounter
from jdml.train.saving import record
from jdml.train.saving.reading import newest_record
from jdml.weight_files.safetensors import read_metadata
from tests.support.compiling import child_environment
from tests.support.one_weight import SGD, loss_fn, make, rows
from tests.support.waiting import PATIENCE

pytestmark = pytest.mark.usefixtures("without_pictures")

VOID = "has gone on without its privacy=, so no ε holds"
FLOAT16 = "float16.*bfloat16 or float32"


def metadata_of(file):
    return read_metadata(epath.Path(file))


def private():
    sampler = PoissonSampler(np.ones((32, 1), np.float32), 4, multiple_of=2)
    return sampler, sampler.privacy(epsilon=1.0, delta=1e-3, num_steps=20)


@pytest.mark.slow
def test_a_run_that_has_lost_its_privacy_says_so_for_ever(tmp_path, capsys):
    (sampler, privacy), folder = private(), tmp_path / "run"
    make().fit([rows(1)], folder, 2)
    for file in folder.glob("checkpoints/*/record/record.json"):
        about = record.unseal(file.read_bytes()) | PrivacyGuarantee(True, 1).to_record(None)
        file.write_text(json.dumps(record.seal(about)))

    with pytest.raises(ValueError, match=VOID):
        make(privacy=privacy).fit(sampler, folder, 8)
    with pytest.warns(UserWarning, match=f"fit: .*{VOID}"):
        (trainer := make()).fit([rows(1)], folder, 3)
    tx = optax.chain(mean_gradients("data"), SGD)
    made = make_step(lambda w, x, key: (loss_fn(w, x), {}), tx, trainer.mesh)
    with pytest.warns(UserWarning, match=f"run: .*{VOID}"):
        run(made, {"w": jnp.zeros(1)}, [rows(1)], folder, 3)
    with pytest.warns(UserWarning, match=f"save: .*{VOID}"):
        trainer.save(tmp_path / "copy")
    with pytest.warns(UserWarning, match=f"restore: .*{VOID}"):
        (trainer := make()).restore(tmp_path / "copy")
    with pytest.warns(UserWarning, match=f"fit: .*{VOID}"):
        trainer.fit(
            [rows(1)], tmp_path / "new", 1, validation=rows(1), best="val_loss", donate=True
        )
    assert is_privacy_void(newest_record(tmp_path / "new/best"))
    with pytest.warns(UserWarning, match=f"export: .*{VOID}"):
        assert VOID in metadata_of(trainer.export(tmp_path))["jdml.guarantee.1"]
    for source in tmp_path / "new", tmp_path / "model.safetensors":
        with pytest.warns(UserWarning, match=f"load: .*{VOID}"):
            jdml.load({"w": np.zeros(1, np.float32)}, source)
    with pytest.warns(UserWarning, match=f"load: .*{VOID}"):
        (trainer := make(privacy=privacy)).load(tmp_path / "model.safetensors")
    with pytest.raises(ValueError, match=VOID):
        trainer.fit(sampler, tmp_path / "loaded", 1)
    checkpoint.List(tmp_path / "new").execute()
    assert VOID in capsys.readouterr().err


@pytest.mark.parametrize(
    ("steps", "skips_not_finite", "fails_at"),
    [
        ("g" * 15 + "." * 200, False, None),  # the scale falls
        ("." + "g" * 200, False, 101),
        ("." + "L" * 9, False, 4),
        ("L." * 9, False, 5),
        (("L" + "." * 60) * 5, False, None),
        ("L." * 200, True, None),
        ("." + "L" * 200, True, 101),
    ],
)
@pytest.mark.filterwarnings("ignore:.*The likely cause is float16")
def test_which_skipped_steps_end_a_run_however_often_it_resumes(steps, skips_not_finite, fails_at):
    """In ``steps``, g has gradients that overflow, and L a loss that does."""
    config = types.SimpleNamespace(skip_not_finite=skips_not_finite)
    step = types.SimpleNamespace(config=config)
    log = [
        {"step": number, "loss": math.inf if x == "L" else 1.0, "branch.finite": int(x == ".")}
        for number, x in enumerate(steps, 1)
    ]
    failed = (row["step"] for i, row in enumerate(log) if SkipCounter("", step, log[:i]).add(row))
    assert next(failed, None) == fails_at


X = np.full((8, 2), 300, np.float32)


def in_float16(loss):
    options = {"mesh": {"data": 2}, "precision": "float16", "console": Console(quiet=True)}
    return jdml.Trainer(X[0], loss, optax.sgd(1e-3), X, **options)


@pytest.mark.slow
def test_an_overflow_of_the_forward_pass_names_float16(tmp_path):
    trainer = in_float16(lambda w, x: jnp.mean(x @ w))
    with pytest.warns(UserWarning, match=f"evaluate: .*{FLOAT16}"):
        trainer.evaluate(X)
    with pytest.warns(UserWarning, match=f"predict: .*{FLOAT16}"):
        trainer.predict(X, lambda w, x: x @ w)
    with (
        pytest.warns(UserWarning, match=f"loss of step 1 is inf.*{FLOAT16}"),
        pytest.raises(NotFiniteError, match=f"loss of step 3 is inf.*{FLOAT16}"),
    ):
        jax.block_until_ready([trainer.step(X) for _ in range(4)])
    with pytest.warns(UserWarning, match="export: nothing was trained: all 4 steps"):
        trainer.export(tmp_path)
    with (
        pytest.warns(UserWarning, match=FLOAT16),
        pytest.raises(NotFiniteError, match=f"loss of step 3 is inf.*{FLOAT16}"),
    ):
        trainer.fit([X], tmp_path / "run", 150)
    assert "float16" in str(trainer.find_nan())
    with pytest.warns(UserWarning, match=f"val_loss is not finite.*{FLOAT16}"):
        assert trainer.fit([X / 1e4], tmp_path / "small", 9, validation=X).finished


@pytest.mark.slow
def test_a_short_run_fails_only_if_it_skips_every_step(tmp_path, monkeypatch):
    trainer = in_float16(lambda w, x: 100 * jnp.mean(x / 300 @ (w / 300)))
    for _ in range(2):
        with pytest.raises(NotFiniteError, match=f"nothing was trained: all 2 steps.*{FLOAT16}"):
            trainer.fit([X], tmp_path, 2, save_every=1)
    result = trainer.fit([X], tmp_path, 12)
    assert result.finished
    assert 2 < result.rows[-1]["skipped_steps"] < 12

    trainer, bad = make(skip_not_finite=True), [rows(np.nan)]
    with pytest.raises(NotFiniteError, match=r"nothing was trained: all 2 steps.*Check the data"):
        trainer.fit(bad, tmp_path / "patient", 50, validation=rows(1), eval_every=1, patience=1)
    with monkeypatch.context() as earlier_version:
        earlier_version.setattr(SkipCounter, "nothing_trained", lambda *_: None)
        trainer.fit(bad, tmp_path / "saved", 3)
    with pytest.raises(NotFiniteError, match="nothing was trained: all 3 steps"):
        trainer.fit(bad, tmp_path / "saved", 3)


SCRIPT = """
import sys, numpy as np, optax, jdml
x = np.full((2, 1), np.nan, np.float32)
trainer = jdml.Trainer(np.ones(1, np.float32), lambda w, x: (w * x).sum(), optax.sgd(1.0), x)
try:
    trainer.fit([x], sys.argv[1], 2)
except jdml.train.NotFiniteError:
    print("caught")
trainer.fit([x], sys.argv[1], 2)
"""


@pytest.mark.slow
@pytest.mark.parametrize("launcher", ["", "-m jdml launch -n 2 --restarts 1 --"])
def test_a_script_that_a_nan_has_ended_is_not_started_again(tmp_path, launcher):
    (script := tmp_path / "script.py").write_text(SCRIPT)
    command = [sys.executable, *launcher.split(), script, tmp_path / "run"]
    done = subprocess.run(
        command, env=child_environment(), capture_output=True, text=True, timeout=PATIENCE
    )
    assert done.returncode == DIVERGED, done.stderr
    assert done.stdout.count("caught") == (2 if launcher else 1)
    assert "NotFiniteError: training: the loss of step 1 is nan" in done.stderr
