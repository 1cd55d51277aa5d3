"""The fine-tuning experiment with a small model and text, interrupted and resumed with two
processes."""

import json
import random
import shutil
from pathlib import Path

import jax
import numpy as np
import pytest
from flax import nnx
from safetensors.numpy import load_file, save_file

from jdml.models import load_tokenizer
from jdml.models.adapters.lora import adapted_layers
from jdml.models.pretrained.load import pretrained_config
from jdml.models.pretrained.quantized_shapes import frozen_dtype_of
from jdml.recipes.data.docstrings import functions, question
from jdml.recipes.data.documents import tokenize_dataset
from jdml.recipes.export.load import ModelChoice, open_trained
from jdml.recipes.export.placement import Placement
from jdml.recipes.export.save import read_record
from jdml.recipes.finetune import FinetuneOptions
from jdml.recipes.finetune.before import Before
from jdml.recipes.finetune.model import first_model
from jdml.recipes.options import parse
from jdml.runtime.printable import printable
from jdml.sharding import no_mesh
from jdml.sharding.presets import fsdp_tensor
from jdml.train import read_metrics
from tests.recipes.finetune_runs import losses, run, run_here
from tests.recipes.trained_runs import (
    base_model,
    finetune_line,
    finetuned,
    jdml,
    resolve,
    use_devices,
)
from tests.support.pretrained_folder import TEMPLATE, write_model

SOURCE = '''
def area(width, height):
    """Return the area of a rectangle."""
    return width * height  # of the same unit

def much(x):
    """Does this. And that."""
    return x + 1

def none(x):
    return x
'''


def test_docstrings_of_one_sentence_are_answers():
    found = list(functions(SOURCE))
    assert found == [
        ("def area(width, height):\n    return width * height", "Return the area of a rectangle.")
    ]
    assert [message["role"] for message in question(found[0][0])] == ["system", "user"]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--data a b --mix 1", "--mix has 1 numbers, but --data has 2 paths"),
        ("--columns problem", "expected each name once, with its column"),
        ("--validation a --holdout 0.1", "--validation replaces --holdout"),
        ("--frozen-dtype int8 --rank 0", "--rank 0 trains all of them"),
        ("--dropout 0.1 --rank 0", "--dropout is for adapters"),
        ("--adapter a --alpha 3", "--adapter already determines the alpha"),
        ("--epochs 2 --steps 5", "--epochs replaces --steps 5"),
        ("--best --eval-every 0", "give --eval-every"),
    ],
)
def test_options_that_cannot_be(options, message, capsys):
    with pytest.raises(SystemExit):
        parse(FinetuneOptions, options.split())
    assert message in capsys.readouterr().err


@pytest.mark.slow
def test_where_the_validation_documents_and_the_date_come_from(tmp_path):
    base, data = tmp_path / "base", tmp_path / "data"
    write_model(base)
    data.mkdir()
    for name, number in ("train", 20), ("dev", 3), ("test", 5):
        (data / f"{name}.jsonl").write_text('{"prompt": "Q", "completion": "A"}\n' * number)

    def text(**options):
        config = FinetuneOptions(tmp_path / "run", model=str(base), data=(data,), **options)
        return tokenize_dataset(config, pretrained_config(base), print).with_holdout(config)

    def sizes(**options):
        found = text(**options)
        return [len(part) for part in (*found.trained, *found.held_out)]

    assert sizes() == [20, 3]
    assert sizes(holdout=0.05) == [19, 1]
    assert sizes(validation=(data / "test.jsonl",)) == [20, 5]
    assert sizes(split="all") == [27, 1]
    with pytest.raises(ValueError, match=r"train\.jsonl is part of both --data and --validation"):
        text(validation=(data / "train.jsonl",))
    assert not text(template=Path("none")).has_conversations

    (tmp_path / "dated.jinja").write_text("{{ strftime_now('%Y') }}" + TEMPLATE)
    before = set(tmp_path.rglob("*"))
    line = f"--model {base} --data {data} --out {tmp_path}/run --template {tmp_path}/dated.jinja"
    for preview in ("--show 1", "--dry-run --samples 0 --targets query --codec none"):
        assert "<|user|>Q" in jdml("finetune", line, preview)
        assert set(tmp_path.rglob("*")) == before
    text(template=tmp_path / "dated.jinja")
    assert (tmp_path / "run/date.txt").exists()
    (tmp_path / "run/date.txt").write_text("1999-12-31")
    later = text(template=tmp_path / "dated.jinja")
    assert later.tokenizer.decode(later.trained[0][0][0]).startswith("1999<|user|>Q")


@pytest.mark.slow
@pytest.mark.never_sampled
def test_a_run_and_its_resume_by_two_processes(tmp_path_factory, tmp_path):
    shutil.copytree(finetuned(tmp_path_factory), tmp_path, dirs_exist_ok=True)
    first, second = tmp_path / "run", tmp_path / "second"
    printed = (tmp_path / "printed.txt").read_text()
    assert printed.index("\nLoading the weights") < printed.index("\nbefore: val_loss")
    answered = [line for line in printed.splitlines() if line.startswith("  before:")]
    assert len(answered) == 2
    # The run wrote these after training; they must be those of the model with which it began.
    options = parse(FinetuneOptions, f"{finetune_line(tmp_path)} --out {first}".split())
    job, first_weights = first_model(*resolve(options, jax.devices()))
    untrained = [
        x
        for x in Before(job, first_weights).answers_beside(first_weights)
        if x.startswith("  after:")
    ]
    assert [printable(x).replace("after: ", "before:", 1) for x in untrained] == answered
    assert {path.name for path in (first / "adapters").iterdir()} == {
        "adapter_config.json",
        "adapter_model.safetensors",
        "chat_template.jinja",
        "generation_config.json",
        "tokenizer.json",
        "tokenizer_config.json",
    }
    assert (first / "model/tokenizer.json").exists()
    assert (first / "report/loss.png").exists()

    shutil.copytree(first, second)
    shutil.rmtree(second / "checkpoints/6")
    launch = ("-m", "jdml", "launch", "-n", "2", "--devices-per-process", "4", "--")
    done = run(tmp_path, "--out", str(second), launch=launch)
    assert done.returncode == 0, done.stderr
    assert "resumed at step 3 of 6" in done.stdout
    assert "Evaluating the model before" not in done.stdout
    assert all(line in done.stdout for line in answered)
    assert losses(second).keys() == set(range(1, 7))
    for step, loss in losses(first).items():
        np.testing.assert_allclose(losses(second)[step], loss, rtol=1e-5)

    weights = tmp_path / "base/model.safetensors"
    weights.write_bytes(weights.read_bytes()[:-1] + b"\x3e")
    with pytest.raises(ValueError, match="has another configuration:\n  weights: saved"):
        run_here(tmp_path, "--out", first, "--samples", 0)

    (tmp_path / "chats.jsonl").write_text('{"messages": [{"role": "user", "content": "?"}]}')
    with pytest.raises(ValueError, match="line 1: the conversation has no answer"):
        run_here(tmp_path, "--out", tmp_path / "third")


@pytest.mark.slow
def test_own_columns_and_template_on_narrow_weights(tmp_path, capsys, monkeypatch):
    """The template ends a turn with a token at which the base model does not stop."""
    base, out = tmp_path / "base", tmp_path / "run"
    write_model(base)
    about = json.loads((base / "tokenizer.json").read_text())
    turn = about["model"]["vocab"]["~"]
    about["added_tokens"].append(about["added_tokens"][0] | {"id": turn, "content": "~"})
    (base / "tokenizer.json").write_text(json.dumps(about))
    template = TEMPLATE.replace("{{ eos_token }}", "~")
    (tmp_path / "own.jinja").write_text(template)
    (tmp_path / "chats.jsonl").write_text('{"Ask": "Ripe?", "Say": "Yes", "by": 1}\n' * 40)
    options = ["--out", str(out), "--template", str(tmp_path / "own.jinja"), "--samples", "0"]
    options += ["--columns", "prompt=ask", "completion=say", "--frozen-dtype", "int8"]

    use_devices(monkeypatch, 1)
    run_here(tmp_path, *options, "--show", "1")
    shown = capsys.readouterr().out
    assert "<|user|>Ripe?~<|assistant|>⟦Yes~⟧" in shown
    assert "rows with the unused column by: 40" in shown
    assert not out.exists()

    run_here(tmp_path, *options, "--steps", 2, "--codec", "none")
    saved = load_tokenizer(out / "model")
    assert (saved.stop, saved.template) == ((256, turn), template)
    # If the merged model is too large, the adapters are used on the base as it was trained.
    monkeypatch.setattr(Placement, "holds", lambda _, shape, dtype: dtype in ("int8", "nf4"))
    model = open_trained(out, ModelChoice(), Placement(jax.devices(), 4), fsdp_tensor()).model
    assert (frozen_dtype_of(model), any(adapted_layers(model))) == ("int8", True)
    again = "--out", tmp_path / "next", "--adapter", out / "adapters", *options[4:]
    capsys.readouterr()
    run_here(tmp_path, *again, "--show", 1)
    assert "⟦Yes~⟧" in capsys.readouterr().out  # by the adapters' template
    with pytest.raises(ValueError, match="different weights"):
        run_here(tmp_path, *again, "--model", out / "model")
    transformers = pytest.importorskip("transformers")
    assert transformers.GenerationConfig.from_pretrained(out / "model").eos_token_id == [256, turn]


@pytest.mark.slow
def test_epochs_local_steps_the_best_adapters_and_a_run_that_starts_from_them(
    tmp_path, monkeypatch
):
    use_devices(monkeypatch, 2)
    write_model(tmp_path / "base")
    chat = [{"role": "user", "content": "Ripe?"}, {"role": "assistant", "content": "Yes"}]
    (tmp_path / "chats.jsonl").write_text((json.dumps({"messages": chat}) + "\n") * 40)
    first, common = tmp_path / "first", ["--samples", "0", "--eval-every", "2"]
    options = ["--epochs", "4", "--method", "local", "--every", "2", "--best"]
    options += [
        "--codec",
        "int4",
        "--alpha",
        "4",
        "--targets",
        "value",
        "--dropout",
        "0.1",
        "--weight-decay",
        "0.1",
    ]
    run_here(tmp_path, "--out", first, *common, *options)
    assert len(losses(first)) == 10  # four times 38 documents, two in a row, 8 rows in a batch
    about = json.loads((first / "adapters/adapter_config.json").read_text())
    assert (about["lora_alpha"], about["lora_dropout"]) == (4, 0.1)
    best = min(row.get("val_loss", np.inf) for row in read_metrics(first / "metrics.jsonl"))

    second = tmp_path / "second"
    options = ["--adapter", first / "adapters", "--steps", 1, "--codec", "none"]
    run_here(tmp_path, "--out", second, *common, *options)
    before = read_metrics(second / "report/metrics.jsonl")[0]["val_loss"]
    assert before == pytest.approx(best, rel=1e-5)


@pytest.mark.slow
def test_a_run_that_overfits_stops_and_saves_its_best_step(tmp_path_factory, tmp_path, monkeypatch):
    use_devices(monkeypatch, 1)
    monkeypatch.chdir(tmp_path)
    for seed, name in enumerate("abc"):
        draws = random.Random(seed)
        rows = ({"text": "".join(draws.choices("abcdefghijklmnop", k=12))} for _ in range(4))
        Path(f"{name}.jsonl").write_text("\n".join(map(json.dumps, rows)))
    line = f"finetune --model {base_model(tmp_path_factory)} --data a.jsonl --out run --rank 0"
    line += " --validation b.jsonl c.jsonl --lr 0.03 --samples 0 --codec none"
    printed, rows = jdml(line), read_metrics("run/metrics.jsonl")
    best = min(rows, key=lambda row: row.get("val_loss", np.inf))
    assert read_record(Path("run/model")).step == best["step"] < len(rows) < 30
    assert f"ended at step {len(rows)} of 30" in printed
    assert f"Saved the model of step {best['step']} " in printed
    parts = best["val_loss/b.jsonl"], best["val_loss/c.jsonl"]
    assert parts[0] != best["val_loss"] == pytest.approx(np.mean(parts))
    assert (rows[4]["learning_rate"], rows[4]["epoch"]) == pytest.approx((0.03, 5))

    for same in (line, "finetune --config run/config.yaml"):
        assert "Evaluating" not in jdml(same)
        assert read_metrics("run/metrics.jsonl") == rows
    changed = parse(FinetuneOptions, [*line.split()[1:], "--validation", "b.jsonl"])
    assert resolve(changed, jax.devices()[:1])[0].options.best is False
    assert f"was lower at step {best['step']}" in jdml(line, "--steps 30 --no-best")
    assert read_record(Path("run/model")).step == 30


@pytest.mark.slow
@pytest.mark.parametrize(("is_tied", "mesh"), [(True, "--mesh.fsdp 2"), (False, "--mesh.stage 2")])
def test_added_tokens_are_learnt_under_lora(is_tied, mesh, tmp_path, monkeypatch):
    use_devices(monkeypatch, 2)
    monkeypatch.chdir(tmp_path)
    write_model(base := tmp_path / "base", vocab_size=260, tie_embeddings=is_tied)
    (tokenizer := load_tokenizer(base).model).add_special_tokens(["<yes>", "<no>", "<unused>"])
    tokenizer.save(str(base / "tokenizer.json"))
    weights = load_file(base / "model.safetensors")
    tables = [name for name, x in weights.items() if len(x) == 260]
    for name in tables:
        weights[name][257:] = weights[name][:257].mean(0)
    save_file(weights, base / "model.safetensors")
    rows = [{"prompt": "a", "completion": "<yes>"}, {"prompt": "b", "completion": "<no>"}] * 4
    Path("rows.jsonl").write_text("\n".join(map(json.dumps, rows)))
    line = "finetune --model base --data rows.jsonl --out run --template none --samples 0"
    line += f" --steps 20 --lr 0.03 --batch 2 --codec none --targets down {mesh}"
    assert "--train-tokens 257 258\n" in jdml(line)
    assert "resumed at step 20" in jdml(line)
    trained = load_file("run/model/model.safetensors")
    for name in tables:
        assert np.flatnonzero((trained[name] != weights[name]).any(1)).tolist() == [257, 258]
    model = open_trained(
        Path("run"), ModelChoice(), Placement(jax.devices()[:1], 4), fsdp_tensor()
    ).model
    with no_mesh():
        logits = nnx.jit(lambda m, x: m(x))(
            model, np.array([tokenizer.encode(x).ids for x in "ab"])
        )
    assert logits[:, 0].argmax(-1).tolist() == [257, 258]
    for source in ("run", "run/adapters"):
        jdml("export", source, "--out export")
        np.testing.assert_equal(load_file("export/model.safetensors"), trained)
