"""Small copies of ``examples/`` match plain Flax, stop, resume, and run in two processes."""

import json
import re
import runpy
import shutil
import signal
from pathlib import Path
from typing import Any
from unittest import mock

import jax
import numpy as np
import pytest
from flax import nnx
from matplotlib.image import imread
from safetensors.numpy import load_file, save_file

import jdml
from tests.support import shell_blocks
from tests.support.pretrained_folder import write_model
from tests.support.timm_weights import drawn_like_timms

ROOT = Path(__file__).parents[1]
STEPS = 4
BATCH_SIZE = 16
WEIGHTS = "timm/resnet18.a1_in1k"
LANGUAGE_MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
SMALLER = {
    "language_model": {"WIDTH": 16, "NUM_LAYERS": 1, "LENGTH": 8},
    "fine_tune": {"WIDTHS": (8,)},
    "diffusion": {"WIDTH": 16, "NUM_LAYERS": 1, "EMA_DECAY": 0.5},
    "train_and_sample": {
        "VOCABULARY": 257,
        "NUM_LAYERS": 2,
        "WIDTH": 32,
        "HIDDEN": 64,
        "NUM_KV_HEADS": 2,
        "HEAD_SIZE": 8,
    },
}


def copy_script(name: str) -> str:
    """Writes the script with smaller constants as train.py, and returns its code."""
    code = (ROOT / f"examples/{name}.py").read_text("utf-8")
    for constant, value in SMALLER[name].items():
        code, count = re.subn(rf"(?m)^{constant} = .*", f"{constant} = {value}", code)
        assert count == 1
    Path("train.py").write_text(code, encoding="utf-8")
    return code


def flatten(state: Any) -> np.ndarray:
    """Returns the weights and batch statistics of all networks as one vector."""
    networks = [part for part in state if isinstance(part, nnx.Module)]
    leaves = jax.tree.leaves(nnx.state(networks, (nnx.Param, nnx.BatchStat)))
    return np.concatenate([np.ravel(leaf) for leaf in jax.device_get(leaves)])


def train_plainly(name: str, code: str) -> tuple[Any, np.ndarray]:
    """Trains with ``nnx.jit`` on one device; returns the final state and the initial weights."""
    plain = re.sub(r"jdml\.(jit|value_and_grad)", r"nnx.\1", code)
    Path("plain.py").write_text(plain, encoding="utf-8")
    script = runpy.run_path("plain.py")
    if name == "language_model":
        data, _ = script["read_data"](None)
        state = script["create"]()
    elif name == "fine_tune":
        data, _ = script["read_data"]()
        state = script["create"](WEIGHTS, STEPS)
    elif name == "train_and_sample":
        data = script["read_data"](LANGUAGE_MODEL)
        state = script["create"](LANGUAGE_MODEL)
    else:
        data = script["read_data"]()
        state = script["create"]()
    initial = flatten(state)
    for step in range(1, STEPS + 1):
        script["train_step"](*state, script["get_batch"](data, BATCH_SIZE, step))
    return state, initial


def read_weights(out: str, like: Any) -> np.ndarray:
    with jdml.train.Checkpointer(f"{out}/checkpoints") as saver:
        state, _, step = saver.restore(like)
    assert step == STEPS
    return flatten(state)


def read_result(name: str, out: str, printed: str) -> Any:
    """Returns what a script produces after training."""
    if name == "language_model":
        return printed.split("generated text:")[1]
    if name == "diffusion":
        return imread(f"{out}/samples.png")
    tensors = load_file(f"{out}/model/model.safetensors")
    if name == "train_and_sample":
        assert tensors.keys() == load_file(f"{LANGUAGE_MODEL}/model.safetensors").keys()
        return tensors
    assert tensors.keys() == drawn_like_timms().keys()
    assert tensors["fc.weight"].shape == (10, 8)
    assert json.loads(Path(out, "model/config.json").read_text()) == {"num_classes": 10}
    return tensors


@pytest.mark.slow
@pytest.mark.never_sampled
@pytest.mark.parametrize("name", SMALLER)
def test_a_stopped_script_resumes_to_the_result_of_plain_flax(name, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    Path(WEIGHTS).mkdir(parents=True)  # a folder takes precedence over the Hub
    Path(WEIGHTS, "config.json").write_text('{"num_classes": 1000}')
    save_file(drawn_like_timms(), f"{WEIGHTS}/model.safetensors")
    write_model(Path(LANGUAGE_MODEL), num_heads=4, num_kv_heads=2)
    plain, initial = train_plainly(name, copy_script(name))
    main = runpy.run_path("train.py")["main"]

    main("whole", STEPS, BATCH_SIZE)
    printed = capsys.readouterr().out
    assert "data=8" in printed
    expected = read_result(name, "whole", printed)

    get_batch = main.__globals__["get_batch"]

    def get_batch_or_signal(data, size, step):
        if step == 2:
            signal.raise_signal(signal.SIGTERM)
        return get_batch(data, size, step)

    with (
        mock.patch.dict(main.__globals__, get_batch=get_batch_or_signal),
        pytest.raises(SystemExit, match="75"),
    ):
        main("stopped", STEPS, BATCH_SIZE)
    shutil.copytree("stopped", "hosts")
    for done in (2, STEPS):
        main("stopped", STEPS, BATCH_SIZE)
        printed = capsys.readouterr().out
        assert f"resumed at step {done}" in printed
        np.testing.assert_equal(read_result(name, "stopped", printed), expected)
    np.testing.assert_array_equal(read_weights("stopped", plain), read_weights("whole", plain))

    options = f"--out hosts --steps {STEPS} --batch-size {BATCH_SIZE}"
    shell_blocks.follow(f"jdml launch -n 2 -- train.py {options}")
    printed = capsys.readouterr().out
    assert printed.count(f"step {STEPS}  loss") == 1
    read_result(name, "hosts", printed)
    for out in ("whole", "hosts"):
        error = np.linalg.norm(read_weights(out, plain) - flatten(plain))
        # Adam magnifies the rounding of gradients near zero, such as that of attention's key bias.
        assert error < 1e-2 * np.linalg.norm(flatten(plain) - initial)


def test_each_script_is_tested_and_can_be_copied_alone():
    scripts = list(ROOT.glob("examples/[!_]*.py"))
    assert {script.stem for script in scripts} == SMALLER.keys()
    for script in scripts:
        imported = re.findall(r"(?m)^ *(?:from|import) (\w*)", script.read_text("utf-8"))
        assert not {"", "examples", "experiments", "benchmarks", "tests", *SMALLER} & set(imported)


def test_the_tutorial_on_fine_tuning_shows_the_code_of_the_scripts():
    page = (ROOT / "docs/tutorials/pretrained.md").read_text("utf-8")
    blocks = re.findall(r"```python\n# (\S+)\n(.*?)```", page, re.DOTALL)
    assert len(blocks) == page.count("```python") > 0
    for name, code in blocks:
        script = (ROOT / name).read_text("utf-8")
        assert " ".join(code.split()) in " ".join(script.split())
