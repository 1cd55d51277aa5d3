"""Each experiment trains in two processes and resumes, or refuses them, as its table says."""

import importlib
import json
import re
import shlex
import signal
import subprocess
import sys
from types import SimpleNamespace

import pytest
from safetensors.numpy import save_file

import jdml
from experiments import hosts
from jdml.runtime.hosts import Host
from tests.experiments.running import ROOT, read_rows, run_experiment
from tests.support.compiling import child_environment
from tests.support.pretrained_folder import write_model
from tests.support.renumbered import RENUMBERED
from tests.support.timm_weights import drawn_like_timms
from tests.support.waiting import wait_until

TABLE = re.findall(
    r"^\| \[(\w+)\].* \| (one|several) \|$",
    (ROOT / "experiments/README.md").read_text("utf-8"),
    re.MULTILINE,
)
ONE_HOST = [name for name, kind in TABLE if kind == "one"]
SEVERAL_HOSTS = [name for name, kind in TABLE if kind == "several"]

NETWORK = "--model.widths 4 --model.hidden 8"
DECODER = """
--model.num-layers 1 --model.embed-dim 16 --model.num-heads 2 --model.num-kv-heads 2
--model.head-dim 8 --model.mlp-dim 32 --seq-len 16 --batch 4 --eval-batches 1 --data {text}
"""

# For each experiment, a pattern of the trainings to interrupt, and its options.
WITH_TRAININGS = {
    "admm": (
        "non-IID lasso, ADMM|^lasso|network, ADMM",
        """--workers 2 --seeds 0 --rounds 3 --local-steps 5 --variants "rho 10, adaptive"
        --unlike.rounds 2 --unlike.local-steps 2 --unlike.rates 0.05 --network.rounds 2
        --network.local-steps 3 --network.model.widths 4 --network.model.hidden 8""",
    ),
    "aggregation": (
        "EC-DNN|PowerSGD",
        f"""--workers 2 --seeds 0 --steps 528 --batch 2 {NETWORK}
        --methods "synchronous, PowerSGD 2" "alone: vote" EC-DNN""",
    ),
    "backup_workers": (
        "log-normal",
        f"--workers 4 --backups 2 --seeds 0 --steps 6 --eval-every 2 {NETWORK}",
    ),
    "ensemble": (
        "averaging|shared",
        f"""--workers 2 --alphas 1 --seeds 0 --rounds 2 --local-steps 2 --distill-steps 2
        --num-batches 2 --batch 8 {NETWORK}""",
    ),
    "gossip": (
        "training, CHOCO",
        """--workers 4 --seeds 0 --graphs ring --averaging.elements 256 --averaging.rounds 8
        --averaging.compressed-rounds 8 --training.steps 4 --training.eval-every 2
        --training.model.widths 4 --training.model.hidden 8""",
    ),
    "random_partition": (
        "",
        """--workers 2 --seeds 0 --width 8 --blocks 2 --steps 4 --local-steps 2 --batch 8
        --learning-rates 0.01 --backbones 0.5""",
    ),
    "voting": ("mean|alone", f"--workers 4 --faulty 1 --steps 8 --eval-every 4 {NETWORK}"),
}

# These resume through ``Trainer.fit``. For each, its options and the log of its last run.
WITH_FIT = {
    "your_model": ("--steps 20", "admm/metrics.jsonl"),
    "local_sgd": (
        f"{DECODER} --workers 2 --steps 4 --warmup-steps 1 --every 2 --methods synchronous DiLoCo",
        "DiLoCo/*/metrics.jsonl",
    ),
    "train_lm": (f"{DECODER} --steps 4 --sample-tokens 4", "int8*/metrics.jsonl"),
    "fine_tune": (
        "--model {model} --data {chats} --steps 2 --seq-len 64 --batch 4 --samples 0",
        "metrics.jsonl",
    ),
    "pretrained": ("--epochs 1", "metrics.jsonl"),
}

WITH_NARROW_RESNET = """
import runpy, sys, huggingface_hub
sys.path.insert(0, {root!r})
from examples import fine_tune
fine_tune.WIDTHS = (8,)
huggingface_hub.hf_hub_download = lambda *_: {weights!r}
runpy.run_path({script!r}, run_name="__main__")
"""


def script_of(name):
    return str(ROOT / "experiments" / name / "run.py")


def command(*words):
    launcher = [sys.executable, "-m", "jdml", "launch", "-n", "2", "--grace", "300", "--"]
    return [*launcher, *RENUMBERED, *map(str, words)]


def launch(*words, status=0):
    done = subprocess.run(
        command(*words), env=child_environment(), cwd=ROOT, capture_output=True, text=True
    )
    assert done.returncode == status, done.stdout + done.stderr
    return done.stdout + done.stderr


def assert_same_rows(found, expected):
    for row, expected_row in zip(found, expected, strict=True):
        assert row.keys() == expected_row.keys()
        for key, value in expected_row.items():
            if isinstance(value, float):  # collectives between processes add in another order
                value = pytest.approx(value, rel=1e-3, abs=1e-5, nan_ok=True)
            assert row[key] == value, key


def test_the_table_names_every_experiment_and_each_has_a_test():
    folders = {path.parent.name for path in ROOT.glob("experiments/*/run.py")}
    assert {*ONE_HOST, *SEVERAL_HOSTS} == folders
    assert set(SEVERAL_HOSTS) == {*WITH_TRAININGS, *WITH_FIT, "own_loop"}


@pytest.mark.slow  # for the imports
@pytest.mark.parametrize("name", ONE_HOST)
def test_the_others_name_one_that_runs_on_several_hosts(name, monkeypatch):
    experiment = importlib.import_module(f"experiments.{name}.run")
    monkeypatch.setattr(jdml, "initialize", lambda: Host(0, 2))
    with pytest.raises(ValueError, match="runs on one host, but the job has 2") as refusal:
        experiment.main(experiment.Config())
    assert re.findall(r"experiments/(\w+)/run.py", str(refusal.value))[0] in SEVERAL_HOSTS


@pytest.mark.slow
def test_a_refusal_is_one_line_in_each_process(tmp_path):
    output = launch(script_of("pace"), "--out", tmp_path, status=2)
    assert "run experiments/backup_workers/run.py" in output
    assert "Traceback" not in output
    assert not any(tmp_path.iterdir())


def test_workers_are_spread_over_the_hosts_of_a_larger_job(monkeypatch, capsys):
    fake_jax = SimpleNamespace(
        config=SimpleNamespace(update=lambda *_: None),
        device_count=lambda: 16,
        default_backend=lambda: "tpu",
        local_devices=lambda host: list(range(4 * host, 4 * host + 4)),
    )
    monkeypatch.setattr(hosts, "jax", fake_jax)
    monkeypatch.setattr(jdml, "initialize", lambda: Host(0, 4))
    assert hosts.choose_devices(8) == [0, 1, 4, 5, 8, 9, 12, 13]
    assert "8 of the 16 devices; pass --workers 16 to use all" in capsys.readouterr().out
    for num_workers, remedy in ((2, "--workers 4"), (32, "--workers 16")):
        with pytest.raises(ValueError, match=f"pass {remedy}"):
            hosts.choose_devices(num_workers)


@pytest.mark.slow
@pytest.mark.parametrize("name", WITH_TRAININGS)
def test_two_interrupted_processes_give_the_rows_of_one(name, tmp_path):
    pattern, options = WITH_TRAININGS[name]
    run_experiment(name, options, tmp_path / "one")
    script = ROOT / "tests/experiments/interrupted.py"
    output = launch(script, name, pattern, *shlex.split(options), "--out", tmp_path / "two")
    assert "Resuming" in output
    assert output.count("Wrote to") == 1
    assert_same_rows(*(read_rows(tmp_path / x / "metrics.jsonl") for x in ("two", "one")))
    assert {path.suffix for path in (tmp_path / "two/trainings").iterdir()} == {".json"}


@pytest.mark.slow
@pytest.mark.parametrize("name", WITH_FIT)
def test_two_processes_train_and_a_second_start_changes_nothing(name, tmp_path):
    text, model, chats = (tmp_path / x for x in ("text.txt", "model", "chats.jsonl"))
    text.write_text("alpha beta gamma delta " * 1000)
    script = script_of(name)
    if name == "fine_tune":
        write_model(model)
        chat = [{"role": "user", "content": "Ripe?"}, {"role": "assistant", "content": "Yes"}]
        chats.write_text((json.dumps({"messages": chat}) + "\n") * 40)
    elif name == "pretrained":
        weights = str(tmp_path / "model.safetensors")
        save_file(drawn_like_timms(), weights)
        code = WITH_NARROW_RESNET.format(root=str(ROOT), weights=weights, script=script)
        script = tmp_path / "narrow.py"
        script.write_text(code)
    options, log_name = WITH_FIT[name]
    words = [x.format(text=text, model=model, chats=chats) for x in options.split()]
    launch(script, *words, "--out", tmp_path / "run")
    (log,) = (tmp_path / "run").glob(log_name)
    rows = read_rows(log)
    assert rows[-1]["bytes_sent"] > 0
    launch(script, *words, "--out", tmp_path / "run")
    assert read_rows(log) == rows  # they hold times, which another training would change


@pytest.mark.slow
def test_own_loop_gives_the_plain_losses_in_two_processes(tmp_path):
    launch(script_of("own_loop"), "--steps", 31, "--kill-after", 21, "--out", tmp_path)
    rows = read_rows(tmp_path / "metrics.jsonl")
    plain, sharded = rows[:31], rows[31:]
    assert [row["step"] for row in sharded] == [*range(1, 22), *range(21, 32)]
    for row in sharded:
        assert row["loss"] == pytest.approx(plain[row["step"] - 1]["loss"], rel=1e-5)


@pytest.mark.slow
def test_sigterm_saves_and_one_process_resumes_what_two_began(tmp_path, capsys):
    # A sum of two gradients does not depend on their order, so rounding errors cannot grow.
    options = f"--workers 2 --backups 0 --seeds 0 --steps 200 --eval-every 10 {NETWORK}"
    words = command(script_of("backup_workers"), *options.split(), "--out", tmp_path / "run")
    with subprocess.Popen(words, env=child_environment(), cwd=ROOT) as job:
        wait_until(lambda: job.poll() is not None or any(tmp_path.glob("run/trainings/*.json")))
        job.send_signal(signal.SIGTERM)
    assert job.returncode == 75
    run_experiment("backup_workers", options, tmp_path / "run")
    assert "Skipped 1 of" in capsys.readouterr().out
    run_experiment("backup_workers", options, tmp_path / "one")
    assert_same_rows(*(read_rows(tmp_path / x / "metrics.jsonl") for x in ("run", "one")))
