"""No run replaces the result of another, a refusal writes nothing, and a run keeps its values."""

import json
import shutil

import pytest

from jdml.recipes import pipeline
from jdml.recipes.finetune import FinetuneOptions, finetune
from jdml.recipes.layout.devices import start_devices
from jdml.recipes.options import parse
from jdml.recipes.pretrain import PretrainOptions, pretrain
from jdml.train import read_metrics
from tests.recipes.trained_runs import use_devices
from tests.support.pretrained_folder import write_model

pytestmark = pytest.mark.slow

TINY = """
--model.num-layers 1 --model.embed-dim 16 --model.head-dim 4 --model.mlp-dim 16 --batch 8
--seq-len 16 --eval-batches 1 --sample-tokens 0 --mesh.model 1 --data text.txt --out run
"""


def contents(folder):
    files = (x for x in folder.rglob("*") if x.is_file() and "in-use" not in x.name)
    return {file: file.read_bytes() for file in files}


def test_methods_share_a_folder_and_report_their_saved_models(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    use_devices(monkeypatch, 1)
    (tmp_path / "text.txt").write_text("alpha beta gamma " * 500)
    (tmp_path / "other.txt").write_text("gamma beta alpha " * 500)
    out = tmp_path / "run"

    def train(words):
        pretrain(parse(PretrainOptions, (TINY + words).split()))

    diverging = "--steps 6 --eval-every 1 --best --lr 3 --schedule.warmup-steps 6 "
    train(diverging + "--codec none")
    first = contents(out)
    with pytest.raises(ValueError, match="another folder"):
        train(diverging + "--codec none --steps 8 --data other.txt")
    assert contents(out) == first

    train(diverging + "--codec bf16 --compare")
    for name in ("model/model.safetensors", "report/summary.txt"):
        assert (out / name).read_bytes() == first[out / name]
        assert (out / "bf16-ef" / name).exists()
    assert "codec: 'none'" in (out / "config.yaml").read_text()
    for name in ("bf16-ef", "exact"):
        losses = [row["val_loss"] for row in read_metrics(out / name / "metrics.jsonl")]
        assert min(losses) < losses[-1]
        assert f"{min(losses):.4f}" in (out / "bf16-ef/report/summary.txt").read_text()

    shutil.rmtree(out / "exact")
    with pytest.raises(ValueError, match="would replace it"):
        train("--steps 2 --codec none")


def test_a_fine_tuning_keeps_what_it_chose(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    use_devices(monkeypatch, 1)
    write_model(tmp_path / "base")
    for name, answer in ("rows", "Ja"), ("other", "Nein"):
        rows = (json.dumps({"prompt": f"{n}?", "completion": answer}) for n in range(20))
        (tmp_path / f"{name}.jsonl").write_text("\n".join(rows))
    out = tmp_path / "run"

    def tune(words):
        finetune(parse(FinetuneOptions, words.split()))

    common = "--model base --out run --samples 0 --codec none --targets q_proj,v_proj "
    tune(common + "--data rows.jsonl --steps 2 --batch 16 --lr 0.01")
    config = json.loads((out / "adapters/adapter_config.json").read_text())
    assert config["target_modules"] == ["self_attn.q_proj", "self_attn.v_proj"]
    assert "Nothing was held out" in capsys.readouterr().out

    before = contents(out)
    with pytest.raises(ValueError, match="same text"):
        tune(common + "--data other.jsonl")
    assert contents(out) == before

    tune(common + "--data rows.jsonl --steps 3 --remat full --accumulate 2")
    assert "--batch 16" in capsys.readouterr().out
    monkeypatch.setattr(pipeline, "start_devices", lambda x: start_devices(x)[:1])
    tune("--config run/config.yaml --epochs 4")
    assert "--simulate 2 has no effect" in capsys.readouterr().err  # the tests have eight devices
    rows = read_metrics(out / "metrics.jsonl")
    assert [row["step"] for row in rows] == [1, 2, 3, 4, 5]
    assert rows[-1]["train_loss"] < rows[1]["train_loss"]
    assert parse(FinetuneOptions, ["--config", "run/config.yaml"]).schedule.peak == 0.01
