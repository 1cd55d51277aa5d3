"""A narrow ResNet loads weights in PyTorch's layout and trains, and a second script uses it."""

import re

import numpy as np
import pytest
from safetensors.numpy import save_file

import jdml
from experiments.pretrained import predict, resnet
from tests.experiments.running import ROOT, read_rows, run_experiment


def drawn_like_timms():
    """The tensors of a ResNet with one stage of 8 channels."""
    shapes = {"fc.weight": (1000, 8), "fc.bias": (1000,)}
    for layer in ("{}1", "layer1.0.{}1", "layer1.0.{}2", "layer1.1.{}1", "layer1.1.{}2"):
        shapes[f"{layer.format('conv')}.weight"] = (8, 3, 7, 7) if layer == "{}1" else (8, 8, 3, 3)
        for name in ("weight", "bias", "running_mean", "running_var", "num_batches_tracked"):
            shapes[f"{layer.format('bn')}.{name}"] = (8,)
    random = np.random.default_rng(0)
    return {name: random.random(shape, np.float32) for name, shape in shapes.items()}


@pytest.mark.slow
def test_the_best_model_has_the_published_frozen_weights(tmp_path, monkeypatch, capsys):
    tensors, file, run = drawn_like_timms(), tmp_path / "model.safetensors", tmp_path / "run"
    save_file(tensors, file)
    monkeypatch.setattr("huggingface_hub.hf_hub_download", lambda *_: file)
    monkeypatch.setattr(resnet, "WIDTHS", (8,))
    run_experiment("pretrained", "--epochs 2", run)
    losses = [row["loss"] for row in read_rows(run / "metrics.jsonl")]
    assert len(losses) == 32
    assert sum(losses[16:]) < sum(losses[:16])
    kernel = jdml.load(resnet.ResNet, run, step="best").conv1.kernel[...]
    np.testing.assert_array_equal(kernel, tensors["conv1.weight"].transpose(2, 3, 1, 0))
    predict.main(predict.Config(run=run))
    assert "of 517 test images" in capsys.readouterr().out


def test_the_tutorial_shows_the_code_of_the_experiment():
    page = (ROOT / "docs/tutorials/pretrained.md").read_text("utf-8")
    blocks = re.findall(r"```python\n# (\S+)\n(.*?)```", page, re.DOTALL)
    assert len(blocks) == page.count("```python") > 0
    for name, code in blocks:
        script = (ROOT / "experiments/pretrained" / name).read_text("utf-8")
        assert " ".join(code.split()) in " ".join(script.split())
