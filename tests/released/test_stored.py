"""What released versions have written into ``stored`` opens whole, and goes on.

Of 0.1 (65b9c33): three prepared documents in two shards, and two jobs of islands. Of 0.2
(3a759ffa), in ``stored/0.2``: a job of four islands with a sharded merge, an encrypted job of
``jdml finetune`` with its key, and a private run of ``jdml train``. Each was stopped after two
thirds of its steps. The samples are never written again; each release adds its own, as
``test_stored_0_3.py`` has.
"""

import json
import shutil
from pathlib import Path

import jax
import numpy as np
import optax
import pytest
from rich.console import Console
from safetensors.numpy import load_file

from jdml import __version__, islands
from jdml.aggregate import mean_gradients
from jdml.cli import islands as command
from jdml.cli.main import main
from jdml.islands.inspection.status import status
from jdml.sharding import make_mesh
from jdml.text import Batches, Corpus, open_prepared
from jdml.train import make_step, read_metrics
from tests.islands.stored_job import stored_job
from tests.released.checkpoints import STORED, resuming_whole

# The commands that have written the samples, in the folder ``stored/0.2``.
ENCRYPTED = (
    "finetune --model base --data notes.jsonl --out home --rank 2 --steps 6 --batch 4 --seq-len 32 "
    "--samples 0 --simulate 2 --islands.store encrypted --islands.name home --islands.every 2 "
    "--islands.delay 0 --islands.key job.key"
)
PRIVATE = (
    "train --tokenizer base --data notes.jsonl --out private --simulate 2 --steps 6 --batch 16 "
    "--seq-len 16 --model.embed-dim 8 --model.num-heads 2 --model.mlp-dim 8 --model.num-layers 1 "
    "--sample-tokens 0 --privacy.epsilon 2"
)


def documents_of(prepared):
    samples = prepared.read(range(len(prepared)))
    return {
        "fingerprint": prepared.fingerprint(),  # a run that resumes compares it
        "documents": [[ids.tolist(), counts.astype(int).tolist()] for ids, counts in samples],
    }


def loss_fn(params, batch, key):
    logits = params["table"][batch["inputs"]]
    return optax.softmax_cross_entropy_with_integer_labels(logits, batch["targets"]).mean(), {}


def expected(name):
    return json.loads((STORED / "expected.json").read_text("utf-8"))[name]


def test_prepared_text_has_the_same_documents():
    assert documents_of(open_prepared(STORED / "text")) == expected("text")


@pytest.mark.parametrize("rule", ["diloco", "sparse"])
def test_a_store_is_shown_verified_and_exported(rule, tmp_path, capsys):
    store = str(STORED / rule)
    command.command(["status", store, "--json"])
    shown = json.loads(capsys.readouterr().out)
    assert (shown["round"], shown["num_rounds"], shown["tokens"]) == (2, 3, 32)
    command.command(["verify", store])
    command.command(["export", store, "--out", str(tmp_path)])
    with np.load(tmp_path / "weights.npz") as weights:
        assert weights["table"].tolist() == expected(rule)["stopped"]


@pytest.mark.parametrize("old", [True, False])
def test_a_program_replays_a_round_by_hand(old, tmp_path):
    job = islands.Job.open(STORED / "diloco") if old else stored_job(tmp_path / "job")
    record = job.record(1)
    new = job.advance(job.load(0), record.changes, [job.download(x) for x in record.changes])
    assert (new.digest, new.values.ndim) == (record.digest, 2)


def test_a_program_takes_the_outer_step_of_a_rule():
    before, changes = np.float32([[1.0], [2.0]]), [(np.float32([8.0]), 0.5, 0.5)]
    assert islands.dense("none", 0.5, 0.5).step(before, changes).tolist() == [[-0.75], [3.0]]
    with pytest.raises(ValueError, match=r"Job\.replay"):
        islands.auto().step(before, changes)


@pytest.mark.parametrize("version", [None, "0.0.1"])
def test_a_member_goes_on_with_the_job(version, tmp_path):
    store = shutil.copytree(STORED / "diloco", tmp_path / "store")
    if version:  # as if another version had recorded itself
        spec = json.loads((store / "run.json").read_bytes())
        (store / "run.json").write_text(json.dumps(spec | {"jdml": version}))
    mesh = make_mesh({"data": 1}, devices=jax.devices()[:1])
    rule = islands.dense("int4", 0.7, 0.9)
    result = islands.run(
        make_step(loss_fn, optax.chain(mean_gradients("data"), optax.sgd(1.0)), mesh),
        {"table": np.zeros((4, 4), np.float32)},
        Batches(Corpus(np.arange(400) % 4, 4, "counting"), 2, 4, 0),
        tmp_path / "home",
        6,
        island=islands.Island(store, "home", 2, rule=rule, delay=0, grace=200),
        config={"model": "table"},
        console=Console(quiet=True),
    )
    assert [row["step"] for row in result.rows] == [5, 6]
    # Another processor may round the steps differently; the round moves each weight by 0.2 or more.
    np.testing.assert_allclose(result.params["table"], expected("diloco")["finished"], atol=1e-5)
    command.command(["verify", str(store)])
    shown = status(islands.Job.open(store))
    assert (shown.version, shown.islands[0].version) == (version, __version__)


@pytest.fixture
def samples(tmp_path, monkeypatch):
    """A copy of the samples of 0.2 as the working directory, on two devices."""
    monkeypatch.chdir(shutil.copytree(STORED / "0.2", tmp_path / "sample"))
    devices = jax.devices()[:2]
    monkeypatch.setattr(jax, "devices", lambda *_: devices)


def jdml(line):
    main(line.split())


@pytest.mark.parametrize(
    ("store", "key", "digest"),
    [
        ("four_islands", None, "dbd5ab4298e635c3293505f41103e0f8"),
        ("encrypted", "job.key", "9a071b220e2e8d541693c207c9313a50"),
    ],
)
def test_a_store_of_0_2_is_shown_verified_and_exported(store, key, digest, samples, capsys):
    option = f"--key {key}" if key else ""
    jdml(f"islands status {store} --json {option}")
    shown = json.loads(capsys.readouterr().out)
    assert (shown["round"], shown["num_rounds"], shown["version"]) == (2, 3, "0.2.0")
    jdml(f"islands verify {store} {option}")
    assert "2 rounds replayed" in capsys.readouterr().out
    jdml(f"islands export {store} --arrays --out arrays {option}")
    job = islands.Job.open(store, key=key)
    assert job.newest().digest == digest
    with np.load("arrays/weights.npz") as weights:
        np.testing.assert_equal(dict(weights), job.arrays(job.newest()))


def test_one_of_four_islands_goes_on_with_their_job(samples):
    mesh = make_mesh({"data": 1}, devices=jax.devices()[:1])
    tokens = np.random.default_rng(0).integers(0, 4, 2000)
    result = islands.run(
        make_step(loss_fn, optax.chain(mean_gradients("data"), optax.sgd(1.0)), mesh),
        {"table": np.zeros((4, 4), np.float32)},
        Batches(Corpus(tokens, 4, "random"), 2, 4, 0),
        "c",
        18,
        island=islands.Island("four_islands", "c", 6, rule=islands.auto(), delay=0, grace=200),
        config={"model": "table"},
        console=Console(quiet=True),
    )
    assert [row["step"] for row in result.rows] == list(range(13, 19))
    jdml("islands verify four_islands")
    # The island has found its share of the data again, and read 12 samples that nobody had.
    (reading,) = islands.Job.open("four_islands").record(3).readings.values()
    assert sorted(reading["readers"]) == ["0", "1", "2", "3"]
    assert reading["samples"] == sum(stop - start for start, stop in reading["read"]) == 9 * 12


@pytest.mark.slow
@pytest.mark.never_sampled
def test_an_encrypted_fine_tuning_is_exported_and_goes_on(samples):
    jdml("islands export encrypted --key job.key --out stopped")
    base, stopped = load_file("base/model.safetensors"), load_file("stopped/model.safetensors")
    changed = {name for name in base if not np.array_equal(base[name], stopped[name])}
    assert changed == {name for name in base if "_proj" in name}
    jdml(ENCRYPTED)
    assert [row["step"] for row in read_metrics("home/metrics.jsonl")] == [5, 6]
    jdml("islands verify encrypted --key job.key")
    job = islands.Job.open("encrypted", key="job.key")
    assert job.newest_record().step == 6
    assert len(job.record(3).readings) == 1  # its data counts as the same


@pytest.mark.slow
@pytest.mark.never_sampled
def test_a_private_run_is_exported_and_goes_on_with_its_spent_budget(samples, capsys):
    with pytest.raises(SystemExit, match="0"):
        jdml("checkpoint verify private/exact")
    jdml("export private --out stopped")
    assert "ε = 2 and δ = 1e-05" in Path("stopped/PRIVACY.md").read_text("utf-8")
    config = Path("private/config.yaml").read_text("utf-8")
    Path("moved.yaml").write_text(config.replace("/sample/", ""), "utf-8")
    with pytest.raises(SystemExit):
        jdml("train --config moved.yaml --steps 9")
    assert "--privacy.epsilon" in capsys.readouterr().err
    with resuming_whole("private/exact"):
        jdml(PRIVATE)
    spent = [row["epsilon"] for row in read_metrics("private/exact/metrics.jsonl")]
    assert len(spent) == 6
    assert spent == sorted(set(spent))
    assert 1.98 < spent[-1] <= 2
    starts = [json.loads(file.read_bytes()) for file in Path("private/exact/privacy").iterdir()]
    assert sorted(start["steps"] for start in starts) == [2, 4]
    assert {start["terms"]["noise_multiplier"] for start in starts} == {1.3784187598634663}
