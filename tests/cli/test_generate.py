"""``jdml generate`` with the files of several kinds of runs."""

import dataclasses
from unittest import mock

import jax
import numpy as np
import pytest
from flax import nnx

from jdml.cli import generate
from jdml.cli.generate import Config, main
from jdml.models import Transformer, TransformerConfig, save_pretrained, write_text
from jdml.recipes.config_file import write_config
from jdml.recipes.export import load
from jdml.recipes.export.exporter import export
from jdml.recipes.export.load import ByteTokenizer, ModelChoice, open_trained
from jdml.recipes.export.save import Record, save_result
from jdml.recipes.pretrain import PretrainOptions
from jdml.sharding import make_mesh, no_mesh, presets
from jdml.train import Checkpointer
from tests.support.pretrained_folder import write_model

SHAPE = TransformerConfig(num_layers=1, embed_dim=16, num_heads=2, head_dim=8, mlp_dim=32)


def written(capsys, *args, **options):
    main(Config(*args, temperature=0, tokens=4, **options))
    return capsys.readouterr().out


@pytest.fixture(scope="module")
def filled():
    """Creates a decoder whose parameters all have one value."""
    graphdef, state = nnx.split(nnx.eval_shape(lambda: Transformer(SHAPE, rngs=nnx.Rngs(0))))
    return lambda value: nnx.merge(
        graphdef, jax.tree.map(lambda x: jax.device_put(np.full(x.shape, value, x.dtype)), state)
    )


def save(folder, step, model, planned):
    about = {"model": dataclasses.asdict(SHAPE), "steps": planned}
    with Checkpointer(folder, about, may_change=["steps"]) as checkpointer:
        checkpointer.save(
            step, {"params": nnx.to_pure_dict(nnx.state(model))}, data={"seq_len": 8}, wait=True
        )


def opened(folder, frozen_dtype=None, **choice):
    """The value of the parameters, and what the user is told."""
    mesh = make_mesh({"data": 1, "fsdp": 1, "model": 2}, devices=jax.devices()[:2])
    found = open_trained(folder, ModelChoice(**choice), mesh, presets.fsdp_tensor(), frozen_dtype)
    return np.asarray(found.model.embed.embedding.get_value())[0, 0], " ".join(found.notes)


@pytest.mark.slow
def test_the_step_that_is_used_is_named(tmp_path, filled):
    run, model = tmp_path / "exact", tmp_path / "model"
    save(run / "best", 1, filled(1), planned=2)
    save(run / "checkpoints", 2, filled(2), planned=2)
    write_config(PretrainOptions(tmp_path, codec="none"), tmp_path / "config.yaml")
    save_result(filled(2), tmp_path, step=2, run=run)
    assert opened(tmp_path) == opened(run) == (2, f"Using step 2 of 2, from {model}.")

    save(run / "checkpoints", 3, filled(3), planned=9)
    assert opened(tmp_path) == (3, f"Using step 3 of 9, from {run / 'checkpoints'}.")
    assert [opened(tmp_path, step=step)[0] for step in (1, 2)] == [1, 2]
    assert opened(tmp_path, best=True)[0] == 1
    assert "the run's step 3 of 9" in opened(model)[1]
    with pytest.raises(ValueError, match="1, 2, 3"):
        opened(tmp_path, step=4)
    for option in ({"model": "base"}, {"frozen_dtype": "int8"}):
        with pytest.raises(ValueError, match="leave out --"):
            opened(tmp_path, **option)
    with pytest.raises(ValueError, match="leave out --step"):
        opened(model, step=0)
    write_config(PretrainOptions(tmp_path, codec="none", best=True), tmp_path / "config.yaml")
    assert opened(tmp_path)[0] == 1


def test_a_model_of_another_run_or_without_a_step_is_not_trusted(tmp_path, filled):
    run = tmp_path / "exact"
    save(tmp_path / "earlier/checkpoints", 2, filled(1), planned=2)
    save(run / "checkpoints", 2, filled(2), planned=2)
    write_config(PretrainOptions(tmp_path, codec="none"), tmp_path / "config.yaml")
    save_result(filled(1), tmp_path, step=2, run=tmp_path / "earlier")
    value, notes = opened(tmp_path)
    assert value == 2
    assert str(tmp_path / "earlier") in notes

    save_pretrained(filled(1), tmp_path / "model")
    assert opened(tmp_path)[0] == 2
    value, notes = opened(tmp_path, "bfloat16")  # only model/ can be read in fewer bits
    assert value == 1
    assert "may be older" in notes


def test_control_characters_are_shown_as_escapes(tmp_path, filled, capsys, monkeypatch):
    save_pretrained(filled(1), tmp_path, files=ByteTokenizer.files())
    monkeypatch.setattr(generate, "write_text", lambda *_, **__: [["\x1b[2J"], ["\r\n"]])
    assert written(capsys, tmp_path, "\a") == "\\x07\\x1b[2J\\r\n\n"


@pytest.mark.slow
def test_text_beyond_the_trained_length_gets_a_warning(tmp_path, filled, capsys, monkeypatch):
    save(tmp_path / "run/checkpoints", 2, filled(1), planned=2)
    write_config(PretrainOptions(tmp_path), tmp_path / "run/config.yaml")
    export(tmp_path / "run", tmp_path / "export", ModelChoice())
    monkeypatch.setattr(generate, "write_text", lambda *_, **__: [["a"]] * 4)
    for name, size, is_warned in [("run", 5, False), ("run", 6, True), ("export", 6, True)]:
        main(Config(tmp_path / name, "a" * size))
        assert ("trained on sequences of 8" in capsys.readouterr().err) == is_warned


def test_a_pretraining_with_a_chat_tokenizer_names_continue_text(tmp_path, capsys, monkeypatch):
    write_model(tmp_path)
    monkeypatch.setattr(generate, "write_text", lambda *_, **__: [])
    for seq_len, plain, is_told in [(None, False, False), (64, True, False), (64, False, True)]:
        with mock.patch.object(load, "read_record", return_value=Record(seq_len=seq_len)):
            main(Config(tmp_path, "Hi", continue_text=plain))
        assert ("give --continue-text" in capsys.readouterr().err) == is_told


def test_a_run_that_left_checkpoints(tmp_path, capsys):
    model = Transformer(SHAPE, rngs=nnx.Rngs(0))
    params = nnx.to_pure_dict(nnx.state(model))
    about = {"model": dataclasses.asdict(SHAPE), "steps": 3}
    for name in ("int8", "exact"):
        with Checkpointer(tmp_path / name / "checkpoints", about) as checkpointer:
            checkpointer.save(3, {"params": params, "step": jax.numpy.zeros(())}, wait=True)
    with no_mesh():
        expected = "".join(
            news for (news,) in write_text(model, ByteTokenizer(), ["def "], 4, temperature=0)
        )
    assert written(capsys, tmp_path / "int8", "def ") == f"def {expected}\n"
    with pytest.raises(ValueError, match=r"several runs: .*exact, .*int8; give one"):
        main(Config(tmp_path, "def "))
    with pytest.raises(ValueError, match="holds no model"):
        main(Config(tmp_path / "int8/checkpoints", "def "))


@pytest.mark.slow
def test_a_pretrained_folder_answers_or_goes_on(tmp_path, capsys):
    pytest.importorskip("tokenizers")
    (tmp_path / "model").mkdir()
    write_model(tmp_path / "model")
    answer = written(capsys, tmp_path, "Hi", system="Be short.")
    text = written(capsys, tmp_path / "model", "Hi", continue_text=True)
    assert text.startswith("Hi")
    assert not answer.startswith("Hi")
    with pytest.raises(ValueError, match="--system needs a chat template, and --continue-text"):
        written(capsys, tmp_path, "Hi", system="Be short.", continue_text=True)
