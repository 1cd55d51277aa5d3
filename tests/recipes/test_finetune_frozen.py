"""Fine-tuning with frozen weights in NF4: the saved dtype, and resuming on another mesh."""

import json
import shutil

import jax
import numpy as np
import pytest
from flax import nnx

from jdml.models import load_pretrained
from jdml.sharding import make_mesh, presets
from tests.recipes.finetune_runs import losses, run, run_here
from tests.recipes.trained_runs import use_devices
from tests.support.pretrained_folder import write_model


@pytest.mark.slow
def test_two_processes_that_shard_the_weights_resume_a_run_in_nf4(tmp_path, monkeypatch):
    (tmp_path / "base").mkdir()
    write_model(tmp_path / "base")
    rows = [{"text": f"Buoy {n} is red."} for n in range(200)]
    (tmp_path / "chats.jsonl").write_text("\n".join(map(json.dumps, rows)))
    use_devices(monkeypatch, 2)
    first, second = tmp_path / "first", tmp_path / "second"
    options = (
        "--frozen-dtype",
        "nf4",
        "--samples",
        "0",
        "--codec",
        "none",
        "--targets",
        "query,down",
    )
    run_here(tmp_path, "--out", first, "--steps", 6, "--simulate", 2, *options)

    shutil.copytree(first, second)
    shutil.rmtree(second / "checkpoints/6")
    options += ("--out", str(second), "--mesh.fsdp", "2", "--save-dtype", "bfloat16")
    launch = ("-m", "jdml", "launch", "-n", "2", "--devices-per-process", "1", "--")
    done = run(tmp_path, *options, launch=launch)
    assert done.returncode == 0, done.stderr
    assert "resumed at step 3 of 6" in done.stdout
    for step, loss in losses(first).items():
        np.testing.assert_allclose(losses(second)[step], loss, rtol=1e-5)
    saved = [json.loads((x / "model/config.json").read_text())["dtype"] for x in (first, second)]
    assert saved == ["float32", "bfloat16"]


@pytest.mark.slow
def test_unequal_stages_train_in_nf4_what_another_mesh_resumes(tmp_path, monkeypatch):
    """The model is SmolLM3, whose layers differ. The export has the frozen weights in order."""
    write_model(tmp_path / "base", num_layers=3, rope_layers=(True, False))
    rows = [{"text": f"Buoy {n} is red."} for n in range(200)]
    (tmp_path / "chats.jsonl").write_text("\n".join(map(json.dumps, rows)))
    use_devices(monkeypatch, 2)
    first, second = tmp_path / "first", tmp_path / "second"
    options = (
        "--frozen-dtype",
        "nf4",
        "--steps",
        6,
        "--codec",
        "none",
        "--targets",
        "query,down",
        "--samples",
    )
    run_here(tmp_path, "--out", first, *options, 1, "--mesh.stage", 2)

    shutil.copytree(first, second, ignore=shutil.ignore_patterns("6", "model", "adapters"))
    run_here(tmp_path, "--out", second, *options, 0, "--simulate", 2)
    assert losses(second) == pytest.approx(losses(first), rel=1e-5)
    where = make_mesh({"data": -1}), presets.data_parallel()
    saved = (
        jax.tree.leaves(nnx.state(load_pretrained(x / "model", *where))) for x in (first, second)
    )
    for a, b in zip(*saved, strict=True):  # Adam turns rounding into a small part of its step
        np.testing.assert_allclose(a, b, atol=1e-5)
