"""``jdml generate`` with the files of several kinds of runs."""

import dataclasses

import jax
import pytest
from flax import nnx

from jdml.cli.generate import Config, main
from jdml.models import Transformer, TransformerConfig, write_text
from jdml.recipes.trained_model import ByteTokenizer
from jdml.sharding import no_mesh
from jdml.train import Checkpointer
from tests.pretrained_folder import write_model

SHAPE = TransformerConfig(num_layers=1, embed_dim=16, num_heads=2, head_dim=8, mlp_dim=32)


def written(capsys, *args, **options):
    main(Config(*args, temperature=0, tokens=4, **options))
    return capsys.readouterr().out


@pytest.mark.slow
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
