"""An export has the model's values, or leaves the earlier one as it was."""

import itertools
import json
import os
import signal
import sys

import jax
import numpy as np
import pytest
from flax import nnx
from safetensors.numpy import load_file

import jdml
from jdml.models import save_adapters, save_pretrained
from tests.weights.tensors import ONES, drawn, save_folder, trainer_of

GOOD = {"w": drawn(2)}


def content(folder):
    return {file.name: file.read_bytes() for file in folder.iterdir()}


@pytest.mark.parametrize(("stored", "own"), [("float16", "float32"), ("int8", "int32")])
def test_a_tensor_that_overflows_keeps_the_dtype_of_the_model(stored, own, tmp_path):
    ones = np.ones(2, stored)
    source = save_folder(tmp_path / "source", {"large": ones, "small": ones}, {"dtype": "float16"})
    model = {"large": np.array([100_000, 1], own), "small": np.array([2, 1], own)}
    found = load_file(jdml.export(model, tmp_path / "out", like=source))
    np.testing.assert_equal(found, model)
    assert (found["large"].dtype, found["small"].dtype) == (own, stored)
    config = json.loads((tmp_path / "out/config.json").read_text())
    assert config == {"dtype": "float32" if stored == "float16" else "float16"}


@pytest.mark.parametrize("options", [{}, {"like": {"v": drawn(2)}, "rename": {"v": "w"}}])
@pytest.mark.parametrize(("value", "words"), [(np.nan, "have NaNs"), (np.inf, "are finite in")])
def test_diverged_weights_replace_no_export(value, words, options, tmp_path):
    jdml.export(GOOD, tmp_path, **options)
    before = content(tmp_path)
    with pytest.raises(ValueError, match=words):
        jdml.export({"w": np.float32([value, 1])}, tmp_path, **options)
    assert content(tmp_path) == before


def test_masks_and_running_minima_are_exported_again_and_again(tmp_path):
    mask = np.float32([0, -np.inf])
    for minimum in (1, np.inf):
        model = nnx.Dict(mask=nnx.Variable(mask), least=nnx.BatchStat(np.float32([minimum])))
        assert load_file(jdml.export(model, tmp_path))["least"] == minimum
        with pytest.warns(jdml.NumericalWarning, match="not finite"):
            assert load_file(jdml.export({"mask": mask}, tmp_path / "tree"))["mask"][1] == -np.inf


@pytest.mark.parametrize("is_moved", [False, True])
@pytest.mark.parametrize("failing", [0, 1, 4, 5, 8])
def test_a_failure_before_the_weights_are_in_place_is_undone(
    failing, is_moved, tmp_path, monkeypatch
):
    def source(name, tokenizer):
        folder = save_folder(tmp_path / name, GOOD, {"name": name})
        for file in (tokenizer, "merges.txt"):
            (folder / file).write_text(name)
        return folder

    out = jdml.export(GOOD, tmp_path / "out", like=source("first", "vocab.txt")).parent
    second = source("second", "spm.model")
    before, calls, replace = content(out), itertools.count(), os.replace

    def replace_or_fail(file, target):
        if next(calls) == failing:
            if is_moved:  # only the reply is lost
                replace(file, target)
            raise OSError("unavailable")
        return replace(file, target)

    monkeypatch.setattr(os, "replace", replace_or_fail)
    with pytest.raises(OSError, match="unavailable"):
        jdml.export({"w": -drawn(2)}, out, like=second)
    assert content(out) == before


def test_a_large_model_gets_shards_and_none_of_an_earlier_export_stay(tmp_path, monkeypatch):
    model = {"a": drawn(2), "b": -drawn(2), "c": drawn(4)}
    index = "model.safetensors.index.json"
    for max_bytes, count in [(32, 1), (8, 3), (16, 2), (32, 1)]:
        monkeypatch.setattr("jdml.weights.exporting.export._MAX_FILE_BYTES", max_bytes)
        file = jdml.export(model, tmp_path / "out")
        shards = {f"model-0000{n + 1}-of-0000{count}.safetensors" for n in range(count)}
        names = {index, *shards} if count > 1 else {"model.safetensors"}
        assert content(tmp_path / "out").keys() == names
        for source in (file, file.parent):
            np.testing.assert_equal(jdml.load(jax.tree.map(np.zeros_like, model), source), model)
        if count > 1:
            assert json.loads(file.read_text())["metadata"] == {"total_size": 32}
            with pytest.raises(ValueError, match="'c' are finite in"):
                jdml.export(model | {"c": np.full(4, np.inf)}, file.parent)
        assert load_file(jdml.export(model, tmp_path / "model.safetensors")).keys() == model.keys()


def stopped_trainer(folder, number):
    def stop(state, step, *_):
        if step == 1:
            signal.raise_signal(number)

    trainer = trainer_of(GOOD, mesh={"data": 1})
    return trainer, trainer.fit([ONES], folder, 9, between=stop, plot=False)


@pytest.mark.slow
def test_a_stopped_script_ends_before_it_exports(tmp_path):
    trainer, _ = stopped_trainer(tmp_path / "run", signal.SIGTERM)
    out = tmp_path / "out"
    with pytest.raises(SystemExit, match="75"):
        trainer.export(out)
    for save in (jdml.export, save_pretrained, save_adapters):
        with pytest.raises(SystemExit, match="75"):
            save(trainer.model, out)
    assert not out.exists()

    def export(*_):
        jdml.export(GOOD, out)

    assert trainer.fit([ONES], tmp_path / "run", 3, between=export, plot=False).finished


@pytest.mark.slow
def test_an_interrupted_notebook_exports_when_it_asks_again(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "ps1", ">>> ", raising=False)
    trainer, _ = stopped_trainer(tmp_path / "run", signal.SIGINT)
    with pytest.raises(ValueError, match=r"stopped at step \d of 9, so nothing was written"):
        trainer.export(tmp_path / "out")
    assert trainer.export(tmp_path / "out").exists()
