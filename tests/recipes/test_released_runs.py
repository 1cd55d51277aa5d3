"""Runs that were saved by the first release can be resumed, whatever options were added later."""

import dataclasses
import shutil
from pathlib import Path

import pytest

from experiments.train_lm.config import Config
from jdml.models.transformer import TransformerConfig
from jdml.recipes.pretrain import pretrain

RECORD = Path(__file__).parent / "released/train_lm.json"
"""Of train_lm --steps 300 --batch 8 --seq-len 32 --sample-tokens 8 with the model below."""


def test_a_run_of_the_first_release_is_this_run(tmp_path):
    model = TransformerConfig(num_layers=1, embed_dim=32, num_heads=2)
    sizes = {"steps": 300, "batch": 8, "seq_len": 32, "sample_tokens": 8, "model": model}
    config = Config(tmp_path, data=tmp_path / "text.txt", **sizes)
    folder = tmp_path / "int8-256-ef/checkpoints/4/record"
    folder.mkdir(parents=True)
    shutil.copy(RECORD, folder / "record.json")
    config.data[0].write_text("a text " * 1000)
    with pytest.raises(ValueError, match="not the text"):  # but its options are these
        pretrain(config)
    with pytest.raises(ValueError, match="300 steps, which cannot be shortened to 299"):
        pretrain(dataclasses.replace(config, steps=299))
    # This option did not exist in the first release, and it changes the model.
    other = dataclasses.replace(config, model=dataclasses.replace(model, window=16))
    with pytest.raises(ValueError, match=r"model\.window: saved None, given 16"):
        pretrain(other)
