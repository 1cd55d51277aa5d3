import dataclasses
import json
import shutil
from pathlib import Path

import jax
import pytest

from jdml.islands import Job, auto, dense, sparse
from jdml.islands.store import FolderStore
from jdml.models import TransformerConfig
from jdml.models.transformer.rotary import RopeScaling
from jdml.recipes.islands.extension import IslandExtension, StoredJob, island_costs
from jdml.recipes.islands.options import IslandOptions
from jdml.recipes.islands.shared import common_fields
from jdml.recipes.options import parse
from jdml.recipes.pretrain import PretrainOptions, pretrain
from jdml.recipes.resolve.resolver import ConfigResolver
from tests.islands.stored_job import stored_job
from tests.recipes import trained_runs
from tests.recipes.trained_runs import resolve

HOME = {"store": "s3://bucket/run", "name": "home"}
TEMPLATE_OF_A_NEWCOMER = (
    "{% for m in messages %}{{ m.role[0] }}:{{ m.content }}{{ eos_token }}{% endfor %}"
    "{% if add_generation_prompt %}a:{% endif %}"
)


@pytest.mark.parametrize(
    ("options", "rule"),
    [
        ({}, auto()),
        ({"outer_rate": 0.5}, dense("int4", 0.5)),
        ({"rule": "diloco", "codec": "int2"}, auto("int2")),
        ({"rule": "diloco", "outer_rate": 0.5, "outer_momentum": 0.0}, dense("int4", 0.5)),
        ({"rule": "sparse", "density": 0.25}, sparse(0.25)),
    ],
)
def test_the_options_select_the_rule(options, rule):
    assert IslandOptions(**HOME, **options).island().rule == rule


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"max_age": 2}, "--islands.max-age needs --islands.store"),
        ({"store": "folder"}, "needs --islands.name"),
        (HOME | {"name": "../up"}, "name is '../up'; expected 1 to 64 letters"),
        (HOME | {"delay": 31}, "delay is 31; expected 0 to 30 steps"),
        (HOME | {"rule": "sparse", "codec": "int8"}, "codec is not used by --islands.rule sparse"),
        (HOME | {"outer_momentum": 0.9}, "outer-momentum is not used by --islands.rule auto"),
        (HOME | {"every": 0}, "every is 0"),
    ],
)
def test_no_option_is_ignored(options, message):
    with pytest.raises(ValueError, match=message):
        IslandOptions(**options)


@pytest.mark.parametrize(("rule", "expected"), [("sparse", ["--islands.weight"]), ("auto", [])])
def test_a_weight_that_does_little_is_named(rule, expected):
    lines = IslandOptions(**HOME, rule=rule, weight=2.0).warnings(10_000)
    assert [line.split()[0] for line in lines] == expected


@pytest.fixture
def options(tmp_path):
    """Parses the options of an island whose text has 1,000 sequences."""
    (text := tmp_path / "text.txt").write_text("a corpus" * 1000 + ".")
    usual = f"--data {text} --holdout 0 --seq-len 8 --batch 4 --islands.store {tmp_path / 'store'}"
    small = "--model.num-layers 1 --model.embed-dim 16 --mesh.model 1 --sample-tokens 0"
    own = f"--out {tmp_path / 'out'} --islands.name home"
    return lambda words="": parse(PretrainOptions, f"{usual} {small} {own} {words}".split())


def planned(options):
    (job,) = resolve(options, jax.devices()[:1])
    return job


def test_the_creators_data_gives_the_length(options):
    job = planned(options())
    assert (job.num_steps, job.extensions[0].pooled) == (
        250,
        {"steps_per_epoch": 250, "fewest": 200},
    )
    assert "--islands.every auto" in "".join(job.notes)
    job = planned(options("--epochs 0.1 --islands.delay 2"))
    assert (job.num_steps, job.extensions[0].pooled["fewest"], job.options.islands.every) == (
        25,
        1,
        30,
    )
    assert planned(options("--steps 250")).extensions[0].pooled is None


def test_an_island_that_joins_takes_what_it_leaves_open(options, tmp_path):
    shared = {"schedule": {"peak": 0.5, "warmup_steps": 3}}
    pooled = {"steps_per_epoch": 32, "fewest": 1, "tokens": 64}
    stored_job(tmp_path / "store", shared=shared, pooled=pooled)
    job = planned(options())
    assert (job.num_steps, job.options.schedule.peak, job.options.schedule.warmup_steps) == (
        32,
        0.5,
        3,
    )
    island = job.options.islands.island()
    assert (island.every, island.rule, job.seed) == (4, dense("none"), 0)
    assert [planned(options(f"--epochs {n}")).num_steps for n in (0.5, 1, 2)] == [32, 32, 64]


def test_a_newcomer_takes_the_model_and_the_optimizer_unless_it_gives_its_own(options, tmp_path):
    small = "--model.max-seq-len 16 --model.no-tie-embeddings --model.num-kv-heads 1"
    first = planned(options(f"{small} --seed 3 --clip 2 --schedule.decay linear"))
    about = {"recipe": "train", "options": first.options, "model": first.model_config}
    stored_job(tmp_path / "store", about=about, shared={}, keep_all=True)
    words = f"--data {tmp_path}/text.txt --islands.store {tmp_path}/store --islands.name new"
    words += f" --out {tmp_path}/new --clip 1"  # a default that is typed counts as given
    job = planned(parse(PretrainOptions, words.split()))
    assert job.model_config == first.model_config
    assert (job.options.seed, job.options.schedule.decay, job.options.clip) == (3, "linear", 1)
    assert job.options.islands.keep_all


@pytest.mark.slow
def test_newcomers_join_a_fine_tuning_with_their_data_alone(
    tmp_path, tmp_path_factory, monkeypatch, capsys
):
    trained_runs.use_devices(monkeypatch, 1)
    monkeypatch.chdir(tmp_path)
    rows = {"text": {"text": "a b"}, "chat": {"prompt": "a?", "completion": "b"}}
    for kind, row in rows.items():
        Path(f"{kind}.jsonl").write_text(f"{json.dumps(row)}\n" * 8)
    Path("template").write_text(template := TEMPLATE_OF_A_NEWCOMER)

    def island(name, kind, words=""):
        own = f"--data {kind}.jsonl --out {name} --islands.name {name} --batch 1 --samples 0"
        return trained_runs.jdml("finetune --islands.store store --seq-len 32", own, words)

    base = trained_runs.base_model(tmp_path_factory)
    island("a", "text", f"--model {base} --steps 2 --rank 1 --seed 1 --targets query")
    second = island("b", "chat", "--steps 4 --template template")
    assert f"--seed 1 --model {base} --rank 1 --targets query" in second
    job = Job.open("store")
    assert "chat_template.jinja" in job.file_names()
    assert job.file("chat_template.jinja").decode() == template

    monkeypatch.setattr("jdml.recipes.finetune.model.load_pretrained", None)
    Path("template").write_text(template + " ")
    Path("new.jsonl").write_text('{"text": "c"}\n' * 8)
    for kind, words, message in [
        ("text", "--seed 0", "seed is 1 there and 0 here"),
        ("text", "--frozen-dtype int8", "has --frozen-dtype float32, not int8"),
        ("text", "--steps 2", "cannot be shortened"),
        ("new", "", "is finished, and has not read this island's data"),
        ("chat", "--template template", "has another chat template"),
    ]:
        with pytest.raises(SystemExit):
            island("c", kind, words)
        assert message in capsys.readouterr().err
    assert job.member_names() == ["a", "b"]


def test_the_epochs_of_private_islands_are_those_of_the_creator(options):
    """The island's own documents would give 50 steps."""
    choices = ConfigResolver(options("--epochs 2 --privacy.epsilon 8"))

    def length(creator=None, step=0):
        island = IslandExtension(choices.options, object(), print)  # in place of the privacy
        island.stored = creator and StoredJob({"creator": creator}, 32, step)
        return island.length(choices, 50, lambda: 25, 1), island.pooled

    assert length() == (50, None)
    assert [length(*x)[0] for x in [("far", 0), ("far", 32), ("home", 32)]] == [32, 32, 50]


@pytest.mark.parametrize("name", ["diloco", "sparse"])
@pytest.mark.parametrize("gives_rule", [False, True])
def test_a_released_job_keeps_its_rule_and_its_orders(name, gives_rule, options, tmp_path):
    shutil.copytree(Path(__file__).parents[1] / "released/stored" / name, tmp_path / "store")
    spec = json.loads((tmp_path / "store/run.json").read_text())
    job = planned(options(f"--islands.rule {name}" * gives_rule))
    island = job.options.islands.island()
    assert (island.every, dataclasses.asdict(island.rule)) == (spec["every"], spec["rule"])
    assert job.seed == island.seed(0)


def test_a_dry_run_states_the_costs_without_its_store(options, monkeypatch):
    def fail(store, key):
        raise OSError("the network is down")

    monkeypatch.setattr(FolderStore, "_get", fail)
    job = planned(options("--dry-run --islands.codec none"))
    lines = island_costs(job.options.islands, None, [["w", [1000, 128], "float32"]])
    assert lines[2].split()[:3] == ["2", "512.00", "kB"]
    assert "the network is down" in lines[-1]


@pytest.mark.slow
def test_more_epochs_continue_a_job_and_refusals_write_nothing(
    options, tmp_path, capsys, monkeypatch
):
    monkeypatch.setattr(
        "jdml.recipes.pipeline.start_devices", lambda options: jax.devices()[:1]
    )  # for speed

    def run(words):
        pretrain(options(f"--batch 100 --codec none {words}"))
        return capsys.readouterr().out

    assert "shortest sweep" in run("--dry-run")
    assert [x.name for x in tmp_path.iterdir()] == ["text.txt"]
    assert "the job has read its data 1.00 times" in run("--epochs 1")
    config = (tmp_path / "out/config.yaml").read_text()
    with pytest.raises(ValueError, match="not in"):
        run(f"--epochs 2 --islands.store {tmp_path / 'other'}")
    assert not (tmp_path / "other").exists()
    assert (tmp_path / "out/config.yaml").read_text() == config
    assert "the job has read its data 2.00 times" in run("--epochs 2")


def test_the_common_fields_of_a_model_are_those_that_the_first_stores_have():
    config = TransformerConfig(rope_scaling=RopeScaling(8.0))
    common = common_fields(json.loads(json.dumps(dataclasses.asdict(config))))
    assert list(common)[-1] == "init_std"
    assert list(common["rope_scaling"])[-1] == "original_seq_len"
