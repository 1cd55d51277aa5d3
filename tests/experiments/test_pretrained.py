"""A narrow ResNet loads weights in PyTorch's layout and trains, and a second script uses it."""

import numpy as np
import pytest
from safetensors.numpy import save_file

import jdml
from examples import fine_tune
from experiments.pretrained import predict
from tests.experiments.running import read_rows, run_experiment
from tests.support.timm_weights import drawn_like_timms


@pytest.mark.slow
def test_the_best_model_has_the_published_frozen_weights(tmp_path, monkeypatch, capsys):
    tensors, file, run = drawn_like_timms(), tmp_path / "model.safetensors", tmp_path / "run"
    save_file(tensors, file)
    monkeypatch.setattr("huggingface_hub.hf_hub_download", lambda *_: file)
    monkeypatch.setattr(fine_tune, "WIDTHS", (8,))
    run_experiment("pretrained", "--epochs 2", run)
    losses = [row["loss"] for row in read_rows(run / "metrics.jsonl")]
    assert len(losses) == 32
    assert sum(losses[16:]) < sum(losses[:16])
    kernel = jdml.load(fine_tune.ResNet, run, step="best").conv1.kernel[...]
    np.testing.assert_array_equal(kernel, tensors["conv1.weight"].transpose(2, 3, 1, 0))
    predict.main(predict.Config(run=run))
    assert "of 517 test images" in capsys.readouterr().out
