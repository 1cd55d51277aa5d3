"""The local SGD experiment in a small run: its bytes and report, and a second call that only reads
the results."""

import dataclasses
import shlex

import jax
import numpy as np
import pytest
from rich.console import Console

from experiments.local_sgd import run
from experiments.local_sgd.config import Config, SmallConfig, is_small, slug
from experiments.local_sgd.methods import (
    DILOCO,
    LARGE_BATCH,
    METHODS,
    SMALL_METHODS,
    SPARSE,
    SYNCHRONOUS,
)
from experiments.local_sgd.report import bits, exchanged, summarise
from experiments.local_sgd.search import candidates
from jdml.recipes.options import parse
from jdml.sharding import make_mesh
from tests.experiments.running import assert_reported, read_rows, run_experiment

CHOSEN = (SYNCHRONOUS, LARGE_BATCH, DILOCO)
SMALL = """
--model.num-layers 1 --model.embed-dim 16 --model.num-heads 2 --model.num-kv-heads 2
--model.head-dim 8 --model.mlp-dim 32 --model.remat none --workers 2 --steps 20 --batch 4
--seq-len 16 --warmup-steps 5 --eval-every 10 --eval-batches 2 --save-every 0 --every 10
"""


@pytest.fixture(scope="module")
def arguments(tmp_path_factory):
    file = tmp_path_factory.mktemp("text") / "text.txt"
    words = np.random.default_rng(0).choice(["alpha", "beta", "gamma", "delta"], 4000)
    file.write_text(" ".join(words))
    return f"{SMALL} --data {shlex.quote(str(file))} --methods {shlex.join(CHOSEN)}"


@pytest.fixture(scope="module")
def config(arguments, tmp_path_factory):
    """The options of a finished run."""
    out = tmp_path_factory.mktemp("local_sgd")
    run_experiment("local_sgd", arguments, out)
    return parse(Config, [*shlex.split(arguments), "--out", str(out)])


def rows_of(config):
    folders = {name: config.folder(name, config.method(name)) for name in CHOSEN}
    return {name: read_rows(folder / "metrics.jsonl") for name, folder in folders.items()}


@pytest.mark.slow
def test_bytes_are_those_of_the_rounds(config):
    rows = rows_of(config)
    workers, steps = config.workers, config.steps
    model = round(2 * (workers - 1) / workers * 4 * config.model.num_params)
    # the means of the loss and of the gradient's norm, which only synchronous steps send
    loss = round(2 * (workers - 1) / workers * 8)
    assert rows[SYNCHRONOUS][-1]["bytes_sent"] == steps * (model + loss)
    sent = [row["bytes_per_step"] for row in rows[DILOCO]]
    assert list(np.flatnonzero(sent) + 1) == [10, 20]
    for name in CHOSEN:
        assert bits(config, config.method(name), rows[name]) == 32
    assert exchanged(config, rows[SYNCHRONOUS]) == steps * model
    assert exchanged(config, rows[DILOCO]) == exchanged(config, rows[LARGE_BATCH]) == 2 * model
    assert [row["step"] for row in rows[LARGE_BATCH] if "val_loss" in row] == [1, 2]
    for name in (SYNCHRONOUS, DILOCO):
        evaluated = [row["step"] for row in rows[name] if "val_loss" in row]
        assert evaluated == [10, 20]
        assert rows[name][-1]["val_loss"] < rows[name][9]["val_loss"] < rows[name][0]["loss"]


@pytest.mark.slow
def test_a_second_call_reads_what_is_finished(config):
    rows = rows_of(config)
    # The rows contain times, which would differ if anything were trained again.
    mesh = make_mesh({"data": 2}, devices=jax.devices()[:2])
    assert run.compare(config, mesh, Console(quiet=True)) == rows
    report = config.out / "report"
    table = (report / "table.md").read_text().splitlines()
    assert len(table) == 2 + len(CHOSEN)
    assert f"{rows[SYNCHRONOUS][-1]['val_loss']:.3f}" in table[2]
    assert_reported(report, [], "local_sgd")
    (line,) = summarise(config, rows | {SPARSE: rows[DILOCO]})  # SparseLoCo is slow to trace
    assert "+0.0 % against DiLoCo" in line
    # Results of another configuration in the same folder are refused, and the message names the
    # difference.
    with pytest.raises(ValueError, match="clip"):
        run.compare(dataclasses.replace(config, clip=2.0), mesh, Console(quiet=True))
    # With other validation batches, the finished run is evaluated again.
    other = dataclasses.replace(config, eval_batches=1, methods=(DILOCO,))
    last = run.compare(other, mesh, Console(quiet=True))[DILOCO][-1]
    assert last["seconds"] == rows[DILOCO][-1]["seconds"]
    assert last["val_loss"] != rows[DILOCO][-1]["val_loss"]


def test_the_rates_are_those_of_the_search_or_of_the_plain_method():
    for name, method in METHODS.items():
        assert run.make_chain(Config(), method).init
        if found := candidates(method):
            assert method in found
            assert len({Config().folder(name, one) for one in found}) == len(found)
        else:
            plain = METHODS[name.removeprefix("streaming ").split(",")[0]]
            assert (method.peak, method.outer) == (plain.peak, plain.outer)
    assert Config().model.num_params == 853_120
    assert Config().quickly().steps == 128


def test_commands_and_folders_of_the_small_task_keep_its_defaults(tmp_path):
    assert not is_small(Config(out=tmp_path))
    assert is_small(Config(out=tmp_path, methods=(SYNCHRONOUS, "DiLoCo H=50")))
    small = SmallConfig(out=tmp_path)
    method = small.method("H=4")
    (small.folder("H=4", method) / "checkpoints").mkdir(parents=True)
    assert is_small(Config(out=tmp_path))
    assert (small.model.num_params, small.steps, small.workers) == (28_768, 4800, 8)
    assert method.identity() == {"peak": 16e-3, "every": 4, "outer": None} | dict.fromkeys(
        ("num_fragments", "compressed", "feedback"), 0
    )
    assert slug("DiLoCo H=50, e3m0") == "DiLoCo-H50-e3m0"
    for method in SMALL_METHODS.values():
        assert run.make_chain(small, method).init


def test_every_worker_gets_a_sequence():
    assert [Config(workers=n).batch_size for n in (2, 4, 8, 16, 32)] == [8, 8, 8, 16, 32]
    assert Config().identity() == Config(batch=8).identity()
    assert SmallConfig().batch_size == 32


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"steps": 0}, "--steps must be"),
        ({"methods": ("H=3",)}, "'H=3'"),
        ({"batch": 8, "workers": 16}, "--batch 8 must be a multiple of --workers 16"),
    ],
)
def test_bad_options(change, message):
    with pytest.raises(ValueError, match=message):
        Config(**change)
