"""The options that were left open follow the data, the model and the devices."""

import dataclasses
import json
import re
import types

import jax
import numpy as np
import pytest

from jdml.compiler.costs.chips import device_memory
from jdml.models.transformer.presets import gpt2, llama3
from jdml.recipes.finetune import FinetuneOptions
from jdml.recipes.finetune import defaults as of_finetune
from jdml.recipes.layout import devices as of_devices
from jdml.recipes.options import parse
from jdml.recipes.parse.unset import is_unset
from jdml.recipes.preflight.checks import announce
from jdml.recipes.pretrain import PretrainOptions
from jdml.recipes.pretrain import defaults as of_pretrain
from jdml.recipes.resolve import defaults
from jdml.recipes.resolve.resolver import ConfigResolver
from jdml.recipes.resolve.run_metadata import METADATA_KEY, RunMetadata
from jdml.sharding import make_mesh
from jdml.train import Checkpointer
from tests.recipes.trained_runs import base_model, resolve


@pytest.fixture
def resolved(tmp_path_factory, tmp_path):
    """The job and the text for files with so many rows, whose answers grow to ``longest``."""

    base = base_model(tmp_path_factory)

    def of_rows(sizes, words="", longest=40):
        files = [tmp_path / f"{n}.jsonl" for n in range(len(sizes))]
        for file, size in zip(files, sizes, strict=True):
            answers = enumerate("a" * (1 + n * longest // size) for n in range(size))
            rows = ({"prompt": f"{file.stem} {n}", "completion": text} for n, text in answers)
            file.write_text("\n".join(map(json.dumps, rows)))
        given = ["--model", base, "--out", tmp_path / "run", "--data", *files, *words.split()]
        options = parse(FinetuneOptions, [*map(str, given), "--simulate", "2"])
        (job,) = resolve(options, jax.devices()[:2])
        return job, job.data

    return of_rows


def test_a_comparison_on_two_devices_has_two_workers(tmp_path):
    (tmp_path / "text.txt").write_text("alpha beta " * 2000)
    words = ["--compare", "--data", str(tmp_path / "text.txt"), "--out", str(tmp_path / "run")]
    options = parse(PretrainOptions, words)
    jobs = resolve(options, jax.devices()[:2])
    assert [job.layout.mesh.shape["data"] for job in jobs] == [2, 2]
    assert "One device exchanges nothing" in "".join(resolve(options, jax.devices()[:1])[0].notes)


@pytest.mark.slow
def test_the_planner_keeps_the_mesh_of_a_stopped_run(tmp_path):
    (tmp_path / "text.txt").write_text("alpha beta " * 2000)

    def job_of(words="", num_devices=4):
        line = f"--mesh.auto --codec int8 --data {tmp_path}/text.txt --out {tmp_path}/run {words}"
        return resolve(parse(PretrainOptions, line.split()), jax.devices()[:num_devices])[0]

    job, sizes = job_of(), {"data": 2, "fsdp": 1, "seq": 2, "model": 1}
    assert job.layout.sizes.sizes != sizes
    where = jax.NamedSharding(make_mesh(sizes, devices=jax.devices()[:4]), jax.P())
    config = {METADATA_KEY: dataclasses.asdict(job.metadata)}
    with Checkpointer(job.folder / "checkpoints", config=config) as saved:
        saved.save(1, {"step": jax.device_put(1, where)})
    assert job_of().layout.sizes.sizes == sizes
    assert job_of("--mesh.data 4").layout.num_workers == 4
    assert job_of(num_devices=2).layout.mesh.size == 2
    on_more_devices = job_of(num_devices=8).layout
    assert (on_more_devices.num_workers, on_more_devices.mesh.size) == (2, 8)
    assert "the run keeps its number of workers" in str(on_more_devices)
    assert "no mesh with the run's data=2" in str(job_of(num_devices=1).layout)


def test_a_default_is_told_from_the_same_value_given():
    given = parse(FinetuneOptions, ["--steps", "30", "--schedule.decay", "linear"])
    moved = dataclasses.replace(given, seed=1)
    assert (is_unset(moved.steps), is_unset(moved.schedule.peak)) == (False, True)
    assert moved.steps == FinetuneOptions().steps == 30


@pytest.mark.slow
def test_the_default_length_reads_every_document_of_every_source(resolved):
    job, text = resolved([1500, 200], "--no-best", longest=300)
    options = job.options
    assert 1 <= min(job.passes) < 1.1
    assert text.longest - 1 <= options.seq_len < text.longest + 32
    batches, seen = text.batches(options.batch, 0, options.mix), set()
    for _ in range(job.num_steps):
        batch = next(batches)
        for row, segments in zip(batch["inputs"], batch["segment_ids"], strict=True):
            seen |= {row[segments == n].tobytes() for n in range(1, segments.max() + 1)}
    assert len(seen) == sum(map(len, text.trained)) == 1615
    # The answers grow with the row, so a holdout from the end would have only long ones.
    assert np.mean(text.held_out[0].lengths) == pytest.approx(np.mean(text.read[0].lengths), 0.15)
    evaluated = text.eval_batches(options.batch).one_epoch(options.eval_batches)
    assert sum(one["segment_ids"].max(1).sum() for one in evaluated) == 85


@pytest.mark.slow
def test_an_epoch_ends_with_its_last_document_and_an_earlier_run_keeps_its_rows(
    resolved, monkeypatch
):
    job, text = resolved([200], "--epochs 1 --seed 3")
    batches, unread = job.batches(), set(range(text.num_documents))
    for _ in range(job.num_steps):
        assert unread
        unread -= set(batches.read()[1])
    assert not unread

    loose_position = {name: x for name, x in batches.state().items() if name != "packing"}
    record = {"config": {}, "data": loose_position}
    monkeypatch.setattr("jdml.recipes.resolve.jobs.read_metadata", lambda *_: job.metadata)
    monkeypatch.setattr("jdml.recipes.resolve.jobs.newest_record", lambda _: record)
    monkeypatch.setattr("jdml.recipes.finetune.defaults.newest_record", lambda _: record)
    earlier, _ = resolved([200], "--epochs 1 --seed 3")
    assert "packing" not in earlier.batches().state()
    assert earlier.num_steps > job.num_steps


@pytest.mark.slow
def test_few_documents_are_all_learnt_several_times(resolved):
    job, text = resolved([50])
    assert (len(text.trained[0]), text.held_out) == (50, [])
    assert job.num_steps >= 30
    assert job.passes[0] >= 3
    assert len(resolved([50], "--best")[1].held_out[0]) == 2
    assert resolved([200], "--holdout 0")[1].held_out == []


def test_given_values_stay_and_a_short_run_says_what_it_reads(resolved, capsys):
    words = "--steps 30 --batch 2 --seq-len 256 --lr 1e-3 --rank 0 --schedule.warmup-steps 30"
    job, _ = resolved([1000], words)
    options = job.options
    assert (job.num_steps, options.batch, options.seq_len, options.schedule.peak) == (
        30,
        2,
        256,
        1e-3,
    )
    announce(job)
    said = capsys.readouterr().out
    assert "does not read all of the data" in said
    assert "never reaches its peak" in said


@pytest.mark.slow
def test_the_rate_follows_the_width_and_what_is_trained(resolved):
    assert [resolved([9], x)[0].options.schedule.peak for x in ("", "--rank 0")] == [1e-3, 1e-4]
    assert of_finetune.finetuning_rate(4096, adapters=True) == 2.3e-4
    assert of_pretrain.learning_rate_of(768) == 6.5e-4
    assert of_pretrain.learning_rate_of(32) == of_pretrain.learning_rate_of(64) == 7.8e-3
    assert [of_pretrain.learning_rate_of(128, n) for n in (128, 4096)] == [2e-3, 3.9e-3]


@pytest.mark.slow
def test_the_longest_row_is_refused_only_if_no_savings_would_make_it_fit(resolved, monkeypatch):
    smallest = resolved([20], "--batch 8 --accumulate 4 --remat full", longest=900)[0].layout.needed
    job, _ = resolved([20], f"--batch 8 --mesh.memory {1.001e-9 * smallest}", longest=900)
    assert not job.layout.fits
    assert job.layout.memory_policies[-1] == (4, "full")
    monkeypatch.setattr(device_memory, "_get_device_memory", lambda *_: 1000)
    with pytest.raises(ValueError, match=r"--seq-len with --long"):
        resolved([20], longest=900)
    assert not resolved([20], "--seq-len 1024", longest=900)[0].layout.fits


@pytest.mark.parametrize(
    ("platform", "nodes", "words", "expected"),
    [
        ("gpu", 1, "", (1, "exact", "bfloat16")),
        ("gpu", 2, "", (1, "exact", "bfloat16")),
        (
            "tpu",
            1,
            "--method local --model.dtype float32 --mesh.model 2",
            (2, "local-10", "float32"),
        ),
        ("cpu", 1, "", (0, "exact", "float32")),
    ],
)
def test_accelerators_get_bfloat16_and_no_run_gets_a_codec(
    platform, nodes, words, expected, tmp_path
):
    devices = [
        types.SimpleNamespace(platform=platform, process_index=n, slice_index=n % nodes)
        for n in range(8)
    ]
    given = parse(PretrainOptions, ["--out", str(tmp_path), *words.split()])
    rules = of_pretrain.PretrainDefaults(given, devices, print)
    defaults.choose_mesh(rules.resolver, devices)
    rules.choose_for_model()
    options, name = rules.resolver.options, rules.name
    assert (options.mesh.model, name, options.model.dtype) == expected


def test_gpus_before_ampere_get_float16_unless_it_cannot_work():
    def dtype(capability, *shape, **options):
        gpu = types.SimpleNamespace(platform="gpu", compute_capability=capability, device_kind="")
        return of_devices.usual_dtype(gpu, *shape, **options)[0]

    assert list(map(dtype, ("7.5", "8.0", "10.0", "gfx942"))) == ["float16", *["bfloat16"] * 3]
    gemma = dataclasses.replace(llama3("8b"), scale_embeddings=True)
    assert dtype("7.5", gemma) == dtype("7.5", can_scale_loss=False) == "float32"


def test_the_batch_of_a_pre_training_is_near_those_of_published_runs():
    assert of_pretrain.tokens_per_step(gpt2("small").num_params, 1e10) == pytest.approx(5e5, 0.2)
    assert of_pretrain.tokens_per_step(llama3("8b").num_params, 2e12) == pytest.approx(9e6, 0.2)


@pytest.mark.parametrize(
    ("words", "recorded", "expected"),
    [
        ("diloco", None, (1, 0.67, 70)),
        ("diloco --outer-rate 0.8", None, (0.8, 0.67, 70)),
        ("diloco --outer-momentum 0.9", None, (1, 0.9, None)),
        ("local --every 2", None, (2, 0, None)),
        ("local --every 2 --optimizer sgd", None, (1, 0, None)),
        ("diloco", {"outer_rate": 0.9, "outer_momentum": 0.2}, (0.9, 0.2, None)),
        ("diloco", {}, (0.7, 0.5, None)),  # the fixed values of runs that did not record them
        ("local --every 2", {}, (1, 0, None)),
    ],
)
def test_the_outer_step_follows_the_workers_unless_the_run_has_begun(words, recorded, expected):
    given = parse(PretrainOptions, f"--method {words}".split())
    choices = defaults.resolver_for(given, None if recorded is None else RunMetadata(recorded))
    defaults.choose_outer_step(choices, 4)
    assert (*choices.options.outer_step, choices.options.outer_warmup) == expected
    assert ("--outer-" in "".join(choices.lines())) == (recorded != {})


def test_a_short_text_gets_a_batch_and_a_holdout_that_it_fills(tmp_path):
    def planned(size, **options):
        (text := tmp_path / "short.txt").write_text("a" * size)
        given = PretrainOptions(tmp_path / "run", data=text, **options)
        (job,) = resolve(given, jax.devices())
        counted = sum(
            np.sum(np.asarray(x["weights"]))
            for x in job.data.eval_batches(job.layout.batch).one_epoch(8)
        )
        assert "memorize" in "".join(job.notes)
        return job.layout.batch, bool(job.data.held_out), counted

    # The validation data has one sequence, which counts once in a batch of any size.
    assert [planned(size) for size in (5000, 3000)] == [(32, True, 128), (20, True, 128)]
    assert planned(1000) == (4, False, 7 * 128)
    with pytest.raises(ValueError, match="--seq-len 67"):
        planned(300)
    assert planned(300, seq_len=67) == (4, False, 4 * 67)


@pytest.mark.parametrize(
    ("kind", "words", "named"),
    [
        (PretrainOptions, "--steps 200 --epochs 1", ["--steps"]),
        (
            PretrainOptions,
            "--model.z-weight 1 --holdout 0.05 --validation v",
            ["--holdout", "--model.z-weight"],
        ),
        (FinetuneOptions, "--adapter a --rank 8", ["--rank"]),
        (FinetuneOptions, "--adapter a --epochs 1 --validation v", []),
    ],
)
def test_an_option_without_effect_is_named(kind, words, named):
    assert [line.split()[0] for line in parse(kind, words.split()).warnings()] == named


def test_a_model_that_sees_its_targets_is_refused():
    with pytest.raises(ValueError, match="no-causal"):
        resolve(parse(PretrainOptions, ["--model.no-causal"]), jax.devices())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "begun_with", "expected"),
    [
        ("", None, (1, "none")),
        ("--simulate 2", None, (2, "none")),
        ("--method local", None, (2, "none")),
        ("--codec int4", None, (2, "int4")),
        ("--mesh.fsdp 2", None, (2, "none")),
        ("", 1, (1, "none")),
        ("", 2, (2, "none")),
    ],
)
def test_a_cpu_is_one_device_unless_a_run_asks_for_more(
    tmp_path_factory, tmp_path, monkeypatch, words, begun_with, expected
):
    (data := tmp_path / "rows.jsonl").write_text('{"text": "tick"}\n' * 8)
    line = f"--model {base_model(tmp_path_factory)} --data {data} --out {tmp_path} {words}"
    if begun_with:
        (tmp_path / "config.yaml").write_text(f"# All options of a run\nsimulate: {begun_with}")
        monkeypatch.setattr("jdml.recipes.resolve.jobs.read_metadata", lambda *_: RunMetadata({}))
        record = {"config": {}, "data": None}
        for module in ("finetune.defaults", "resolve.jobs"):
            monkeypatch.setattr(f"jdml.recipes.{module}.newest_record", lambda _: record)
    (job,) = resolve(parse(FinetuneOptions, line.split()), jax.devices()[:2])
    assert (job.layout.mesh.size, job.options.codec_in_use) == expected
    assert ("--simulate 1" in "".join(job.notes)) == (expected[0] == 1)


def test_one_long_document_does_not_multiply_the_epochs(tmp_path_factory, tmp_path):
    rows = [{"prompt": f"{n}+1?", "completion": str(n + 1)} for n in range(120)]
    rows.append({"prompt": "Go on.", "completion": "tick " * 190})
    (data := tmp_path / "rows.jsonl").write_text("\n".join(map(json.dumps, rows)))
    line = f"--model {base_model(tmp_path_factory)} --data {data} --out {tmp_path}/run "
    (job,) = resolve(parse(FinetuneOptions, line.split()), jax.devices()[:2])
    assert 3 <= job.passes[0] < 4
    advice = re.search(r"--seq-len \d+ --long drop", "".join(job.notes))[0]
    (shorter,) = resolve(parse(FinetuneOptions, (line + advice).split()), jax.devices()[:2])
    assert shorter.num_steps > 4 * job.num_steps


@pytest.mark.parametrize(
    ("words", "begun", "expected"),
    [
        ("", None, (True, 4)),
        ("--eval-every 50", None, (True, 2)),
        ("--no-best", None, (False, 0)),
        ("--epochs 9", None, (True, 0)),
        ("", RunMetadata({}), (False, 0)),
        ("--best", RunMetadata({}), (True, 0)),
        ("", RunMetadata({}, best=True, early_stopping=2), (True, 2)),
    ],
)
def test_only_a_new_run_of_a_chosen_length_stops_early(words, begun, expected):
    resolver = ConfigResolver(given := parse(FinetuneOptions, f"--data a {words}".split()))
    defaults.choose_selection(resolver, given, begun, True, num_steps=120, one_pass=40)
    assert (resolver.options.best, resolver.options.early_stopping) == expected
