"""A command's run remembers how many checkpoints it keeps."""

import pytest

from jdml.train import Checkpointer
from tests.recipes.trained_runs import TEXT, TINY, jdml


@pytest.mark.slow
def test_a_resumed_command_keeps_as_many_checkpoints(tmp_path):
    (tmp_path / "text.txt").write_text(TEXT)
    line = f"--data {tmp_path / 'text.txt'} {TINY} --save-every 1 --sample-tokens 0 --no-best"
    for more in "--steps 3 --keep 3", "--steps 4":
        jdml("train", line, more, "--out", tmp_path / "run")
    (checkpoints,) = (tmp_path / "run").glob("*/checkpoints")
    assert Checkpointer(checkpoints, read_only=True).steps() == [2, 3, 4]
