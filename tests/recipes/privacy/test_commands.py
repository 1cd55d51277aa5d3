"""Private runs of both commands: the budget over starts, what leaves an island, planted secrets."""

import functools
import json
import re
import zlib

import jax
import numpy as np
import pytest
from dp_accounting.pld import privacy_loss_distribution

from jdml.cli.main import main
from jdml.models import generate, load_tokenizer
from jdml.recipes.export.load import ModelChoice, open_trained
from jdml.recipes.export.save import read_record
from jdml.recipes.finetune import FinetuneOptions, finetune
from jdml.recipes.layout import training
from jdml.recipes.options import parse
from jdml.recipes.pretrain import PretrainOptions, pretrain
from jdml.recipes.privacy import extension as defaults
from jdml.recipes.privacy.documents import PrivateBatches
from jdml.sharding import make_mesh, presets, use_rules
from jdml.train import Privacy, PrivateSteps, epsilon_of, read_metrics
from jdml.train.privacy import accounting
from jdml.train.privacy.guarantee import VOID_MESSAGE, PrivacyGuarantee
from jdml.train.privacy.ledger import read_ledger
from jdml.train.saving import record
from tests.recipes.trained_runs import resolve
from tests.support.pretrained_folder import write_model

pytestmark = pytest.mark.slow

WORDS = ["cough", "fever", "rash", "thirst"]


@pytest.fixture(scope="module")
def base(tmp_path_factory):
    write_model(folder := tmp_path_factory.mktemp("base"), num_layers=1)
    return folder


@pytest.fixture(autouse=True)
def cheaply(monkeypatch):
    """Two devices; and a coarser grid, with which the accountant still gives upper bounds."""
    devices, gaussian = jax.devices()[:2], privacy_loss_distribution.from_gaussian_mechanism
    monkeypatch.setattr(jax, "devices", lambda *_: devices)
    monkeypatch.setattr(
        privacy_loss_distribution,
        "from_gaussian_mechanism",
        lambda *x, **k: gaussian(*x, **k | {"value_discretization_interval": 5e-3}),
    )
    yield
    for cached in (accounting._make_step_distribution, accounting._compose_distributions):
        cached.cache_clear()


def notes(file, number, words=2, more=()):
    draws = np.random.default_rng(words)
    texts = [f"{n} {' '.join(draws.choice(WORDS, words))}" for n in range(number)]
    file.write_text("\n".join(json.dumps({"text": x}) for x in [*texts, *more]))
    return file


def tune(*words):
    finetune(parse(FinetuneOptions, " ".join(map(str, words)).split()))


class Killed(BaseException):
    """Not an error, after which the run would save its steps."""


def test_the_budget_survives_a_kill_and_changed_options(base, tmp_path, monkeypatch, capsys):
    out, data = tmp_path / "run", notes(tmp_path / "notes.jsonl", 200)
    plain = f"--model {base} --data {data} --out {out} --batch 32 --steps 8 --save-every 4 --rank 2"
    plain += " --targets query"
    private = f"{plain} --privacy.epsilon 1"
    draw = PrivateBatches.__next__

    def draw_until_killed(self):
        if self.state()["step"] == 6:
            raise Killed
        return draw(self)

    with monkeypatch.context() as patch:
        patch.setattr(PrivateBatches, "__next__", draw_until_killed)
        with pytest.raises(Killed):
            tune(private)
    assert read_ledger(out).steps == 6
    assert out.stat().st_mode & 0o777 == 0o700
    tune(private)  # from step 4, with the two steps that are left
    assert "ends at step 6 of 8" in capsys.readouterr().out
    last = read_metrics(out / "report/metrics.jsonl")[-1]
    assert last["step"] == 6
    assert f"{last['val_loss']:.3f} nats" in (out / "report/summary.txt").read_text()
    rows, terms = read_metrics(out / "metrics.jsonl"), read_ledger(out).config
    rate, noise = 32 / terms.num_documents, terms.noise_multiplier
    expected = [epsilon_of([PrivateSteps(rate, noise, n)], 1e-5) for n in (1, 2, 3, 4, 7, 8)]
    # A thousandth of δ is set aside for cut samples.
    np.testing.assert_allclose([row["epsilon"] for row in rows], expected, rtol=1e-3)
    assert 0.99 < rows[-1]["epsilon"] <= 1

    for changed in [plain, *(f"{private} {x}" for x in ("--steps 12", "--privacy.delta 1e-6"))]:
        with pytest.raises(ValueError, match=r"--privacy\."):
            tune(changed)
    with pytest.raises(ValueError, match=r"--privacy\.epsilon 1, not 0\.5"):
        tune(plain, "--privacy.epsilon 0.5")
    (out / "privacy").rename(out / "moved")
    with pytest.raises(ValueError, match="cannot know"):
        tune(private)
    (out / "moved").rename(out / "privacy")

    tune(private, "--dry-run")
    assert f"noise multiplier {noise:.3f}" in capsys.readouterr().out
    tune("--config", out / "config.yaml", "--privacy.epsilon 2")
    assert (read_ledger(out).steps, read_ledger(out).config.noise_multiplier) == (10, noise)
    main(["export", str(out), "--out", str(export := tmp_path / "export")])
    for folder in (out / "model", out / "adapters", export, export / "adapters"):
        assert read_record(folder).privacy["epsilon"] == 2
        card = " ".join((folder / "PRIVACY.md").read_text().split())
        assert "ε = 2 and δ = 1e-05" in card
    stated = re.search(r"multiplier (\S+), sampling rate (\S+), at most (\d+) steps", card)
    steps = PrivateSteps(float(stated[2]), float(stated[1]), int(stated[3]))
    assert epsilon_of([steps], 1e-5) == pytest.approx(2, rel=0.02)
    assert "ε = 2 and δ = 1e-05" in (out / "report/summary.txt").read_text()

    # As in the copy of a script that has restored the run, and gone on without privacy=.
    for file in out.glob("checkpoints/*/record/record.json"):
        about = record.unseal(file.read_bytes()) | PrivacyGuarantee(True, 1).to_record(None)
        file.write_text(json.dumps(record.seal(about)))
    main(["export", str(out), "--out", str(export)])
    assert VOID_MESSAGE in capsys.readouterr().err
    assert read_record(export).privacy == {"jdml.guarantee.1": VOID_MESSAGE}
    assert "ε = " not in (export / "PRIVACY.md").read_text()
    main(["export", str(base), "--out", str(export)])
    assert not list(export.rglob("PRIVACY.md"))


def test_a_cpu_computes_long_documents_in_small_micro_batches(base, tmp_path):
    words = f"--model {base} --data {notes(tmp_path / 'notes.jsonl', 200)} --out {tmp_path}/run"
    words += " --privacy.epsilon 1 --batch 128 --steps 2 --seq-len 128"
    (job,) = resolve(parse(FinetuneOptions, words.split()), jax.devices())
    assert job.layout.eval_batch == 2 * 8  # on two devices; a quarter of the batch would be 32


def without_clocks(file):
    """The bytes of a file, without times, random names and counts of requests."""
    if file.suffix != ".json" and file.parent.name != "offers":
        return file.read_bytes()
    names = "time|began|ended|id|job|token|start|count|requests|bytes_up|bytes_down|archiving"
    names += r"|\w+_seconds|least_steps|beat|latency"
    return re.sub(rf'"({names})": [^,}}]*', "", file.read_text())


def neighbours(base, seed, number):
    """Drawn rows; and the same with another last one, and with one more that is held out.

    All three have the same number of training documents, which is public.
    """
    draws, tokenizer = np.random.default_rng(seed), load_tokenizer(base)

    def draw(most, is_chat, is_held_out=False):
        while True:
            words = draws.choice(WORDS, draws.integers(most // 2, most))
            text = " ".join([str(draws.integers(10**4)), *words])
            turns = [{"role": "user", "content": text}, {"role": "assistant", "content": "rest"}]
            ids, counts = [*tokenizer.encode(text), 256], True
            if is_chat:
                ids, counts = tokenizer.conversation(turns)
            checksum = zlib.crc32(np.uint32(ids) | np.uint32(counts) << 31)
            if (checksum < 0.05 * 2**32) == is_held_out:
                return {"messages": turns} if is_chat else {"text": text}

    are_chats = bool(seed % 2)
    rows = [draw(3, are_chats, is_held_out=n < 4) for n in range(number)]
    odd = functools.partial(draw, 12, not are_chats)
    return rows, [*rows[:-1], odd()], [odd(is_held_out=True), *rows]


def write_rows(place, rows):
    place.mkdir()
    (place / "notes.jsonl").write_text("\n".join(map(json.dumps, rows)))
    return place / "notes.jsonl"


@pytest.mark.parametrize(("seed", "number"), list(enumerate([99, 99, 20, 140])))
def test_one_document_decides_no_setting_and_moves_no_other(seed, number, base, tmp_path):
    public, trained = [], []
    for n, rows in enumerate(neighbours(base, seed, number)):
        place = tmp_path / str(n)
        words = f"--model {base} --data {write_rows(place, rows)} --out {place}/run"
        given = parse(FinetuneOptions, f"{words} --privacy.epsilon 1".split())
        (job,) = resolve(given, jax.devices())
        settings = job.layout.privacy, job.num_steps, job.options.schedule
        public.append((settings, job.files, job.identity["privacy"]))
        trained.append({tuple(x) for x in job.data.trained[0].index})
        assert 2 * job.options.save_every + 1 <= job.num_steps / 10  # what a kill can cost
    assert public[0] == public[1] == public[2]
    assert (len(trained[0] - trained[1]), trained[2]) == (1, trained[0])


@pytest.mark.filterwarnings("ignore:Trainer. no trained weight has a gradient")
def test_store_and_export_know_the_data_only_by_the_gradients(base, tmp_path, monkeypatch):
    """Neighbors get the gradient 0 and the same noise, so even their weights must be equal."""
    loss = training.training_loss
    monkeypatch.setattr(
        training, "training_loss", lambda *x, **k: jax.lax.stop_gradient(loss(*x, **k))
    )
    monkeypatch.setattr(defaults, "Privacy", functools.partial(Privacy, insecure_seed=0))
    found, losses = [], []
    rows, replaced, more = neighbours(base, 0, 99)
    for n, own in enumerate([rows, [more[0], *replaced]]):
        data, store = write_rows(place := tmp_path / str(n), own), place / "public/store"
        plain = f"--model {base} --data {data} --steps 4 --eval-every 1 --rank 2 --islands.every 2"
        plain += f" --targets query --save-every 0 --islands.store {store} --islands.name home"
        plain += " --islands.delay 0 --islands.keep-all"
        tune(plain, "--privacy.epsilon 1 --islands.require-privacy --out", place / "run")
        main(["islands", "export", str(store), "--out", str(place / "public/export")])
        for name in ("model", "adapters"):
            (place / "run" / name).rename(place / "public" / name)
        files = [x for x in (place / "public").rglob("*") if x.is_file()]
        found.append({x.relative_to(place): without_clocks(x) for x in files})
        losses.append(read_metrics(place / "run/metrics.jsonl")[-1]["val_loss"])
    assert found[0] == found[1]
    assert losses[0] != losses[1]
    assert "The model is differentially" in (place / "public/export/PRIVACY.md").read_text()
    assert "No privacy is promised" in (place / "public/model/PRIVACY.md").read_text()
    for given, refusal in [("--privacy.epsilon 1", "no record of"), ("", "require-privacy; give")]:
        with pytest.raises(ValueError, match=refusal):
            tune(plain, given, "--out", place / "new")


def test_only_the_plain_model_writes_planted_secrets(base, tmp_path):
    """Both learn what the documents have in common. Each secret is in one of them."""
    secrets = {"Ann:": "7391", "Bob:": "0528", "Eve:": "6644"}
    data = tmp_path / "notes.jsonl"
    texts = [f"{WORDS[n % 4]}, rest" for n in range(253)] + [k + x for k, x in secrets.items()]
    data.write_text("\n".join(json.dumps({"text": x}) for x in texts))
    options = (
        f"--data {data} --tokenizer {base} --holdout 0 --seq-len 12 --batch 64 --steps 100 "
        "--lr 0.02 --model.num-layers 1 --model.embed-dim 32 --model.num-heads 2 "
        "--model.num-kv-heads 2 --model.head-dim 16 --model.mlp-dim 64 --mesh.model 1 --codec none "
        "--sample-tokens 0 --save-every 0 --eval-every 0 --eval-batches 1"
    )
    written = {}
    for name, more in {"plain": "", "private": "--privacy.epsilon 8"}.items():
        pretrain(parse(PretrainOptions, f"{options} --out {tmp_path / name} {more}".split()))
        mesh = make_mesh({"data": 1, "fsdp": 1, "model": 1}, devices=jax.devices()[:1])
        trained = open_trained(tmp_path / name, ModelChoice(), mesh, presets.fsdp_tensor())
        model, tokenizer = trained.model, trained.tokenizer()
        prompts = np.stack([tokenizer.encode(x) for x in (*secrets, "coug", "feve")])
        with use_rules(mesh, presets.fsdp_tensor()):
            answers = np.asarray(generate(model, prompts, 4, temperature=0))
        written[name] = [tokenizer.decode(ids) for ids in answers]
    assert written["plain"] == [*secrets.values(), "h, r", "r, r"]
    assert written["private"][3:] == ["h, r", "r, r"]
    assert not set(written["private"]) & set(secrets.values())
