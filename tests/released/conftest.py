import shutil

import jax
import pytest

from tests.released.checkpoints import STORED


@pytest.fixture
def among_inputs(tmp_path, monkeypatch):
    """Runs a test on two devices, in a folder with the model and the text of the commands."""
    monkeypatch.chdir(tmp_path)
    shutil.copytree(STORED / "0.2/base", "base")
    shutil.copy(STORED / "0.2/notes.jsonl", ".")
    devices = jax.devices()[:2]
    monkeypatch.setattr(jax, "devices", lambda *_: devices)
