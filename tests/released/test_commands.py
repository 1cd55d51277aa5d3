"""Released command lines and ``config.yaml`` files keep their meaning.

``commands.txt`` has the command lines of the released manual, and every option that ``--help``
showed. Below each line are the options in which its result differs from the defaults.
"""

import dataclasses
import functools
import json
import runpy
import shlex
import signal
import sys
from pathlib import Path
from unittest import mock

import pytest
import yaml

from jdml.cli import launch
from jdml.cli.main import main
from jdml.models import TransformerConfig
from jdml.recipes import options
from jdml.recipes.parse.fields import defaults_of, spelled
from jdml.recipes.parse.unset import is_left_out

HERE = Path(__file__).parent
ROOT = HERE.parents[1]
LINES = (HERE / "commands.txt").read_text("utf-8").splitlines()
EXPECTED = {line: json.loads(values) for line, values in zip(LINES[::2], LINES[1::2], strict=True)}

FILES_OF_PAGES = {
    "run.yaml": "data: [chats.jsonl]\nsteps: 2000\nschedule:\n  peak: 1e-4\n  warmup-steps: 50\n"
    "mesh.fsdp: 4\n",
    "sites.yaml": "model: runs/base/model\nsteps: 75\nlearning_rate: 0.005  # a comment\n"
    "simulate: 1\nprivacy:\n  epsilon: 8\nislands:\n  store: s3://bucket/notes\n  key: job.key\n"
    "  min: 2\n",
}


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    """The working directory has the files that the lines name; no bucket or hub is asked."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", sys.path.copy())
    monkeypatch.setattr("jdml.runtime.storage.check_writable", lambda folder: None)
    published = TransformerConfig(num_layers=3)
    monkeypatch.setattr("jdml.recipes.pretrain.options.pretrained_config", lambda name: published)
    Path("configs").symlink_to(ROOT / "configs")
    for name, text in FILES_OF_PAGES.items():
        Path(name).write_text(text)
    handler = signal.getsignal(signal.SIGINT)
    yield
    signal.signal(signal.SIGINT, handler)


def options_of(line):
    """Starts a command of jdml or a script, and ends it as soon as it has its options."""
    words = shlex.split(line)
    start = functools.partial(main, words)
    if words[0].endswith(".py"):
        start = functools.partial(runpy.run_path, str(ROOT / words[0]), run_name="__main__")
    parse = options.parse
    found = []

    def parse_and_exit(*arguments, **keywords):
        found.append(parse(*arguments, **keywords))
        sys.exit(0)

    with (
        mock.patch.object(options, "parse", parse_and_exit),
        mock.patch.object(sys, "argv", words),
        pytest.raises(SystemExit, match="0"),
    ):
        start()
    return found[0]


def flatten(values, prefix=""):
    flat = {}
    for name, value in values.items():
        if dataclasses.is_dataclass(value):
            value = vars(value)
        if isinstance(value, dict):
            flat |= flatten(value, f"{prefix}{name}.")
        else:
            flat[spelled(prefix + name)] = value
    return flat


def as_json(values):
    return json.loads(json.dumps(values, default=str))


def with_lists_of_paths(values):
    """``jdml train`` once took at most one path for each of these options."""
    listed = dict(values)
    for name in values.keys() & {"data", "validation"}:
        if not isinstance(path := values[name], list):
            listed[name] = [path] if path else []
    return listed


def changes_of(line):
    """The options that differ from their defaults, or that the command may no longer choose."""
    found = options_of(line)
    defaults = flatten(defaults_of(type(found)))
    changes = {}
    for name, value in flatten(vars(found)).items():
        default = defaults.get(name)
        if value != default or is_left_out(value) != is_left_out(default):
            changes[name] = value
    return as_json(changes)


@pytest.mark.parametrize(
    "line",
    [
        pytest.param(line, id=line[:40], marks=[pytest.mark.slow] if ".py " in line else [])
        for line in EXPECTED
    ],
)
def test_a_released_line_gives_the_same_options(line):
    # As text, 1 differs from 1.0 and from True.
    found = json.dumps(with_lists_of_paths(changes_of(line)), sort_keys=True)
    assert found == json.dumps(with_lists_of_paths(EXPECTED[line]), sort_keys=True)


@pytest.mark.parametrize(
    "name", sorted(str(x.relative_to(HERE)) for x in HERE.glob("stored/**/config.yaml"))
)
def test_a_stored_config_gives_the_options_that_it_has(name):
    stored = yaml.safe_load((HERE / name).read_text("utf-8"))
    command = "train" if isinstance(stored["model"], dict) else "finetune"
    words = [command, "--config", str(HERE / name), "--out", "o"]
    found = as_json(flatten(vars(options_of(shlex.join(words)))))
    expected = with_lists_of_paths(flatten(stored)) | {"out": "o"}
    if expected["islands.store"] is None:
        expected |= {"islands.every": "auto", "islands.rule": "auto"}
    assert {key: found[key] for key in expected} == expected


def test_a_resumed_run_may_have_the_earlier_defaults_of_islands():
    text = "islands: {store: null, every: 30, rule: local}"
    Path("config.yaml").write_text(f"# All options of a run of jdml 0.2.0.\n{text}")
    assert changes_of("train --config config.yaml") == {}


@pytest.mark.parametrize(
    "line",
    [
        "-n 2 --devices-per-process 2 --gpu --port 1234 --grace 5 --restarts 1 --min-processes 1 "
        "-- jdml train --steps 2",
        "--num-processes 2 -- -m module",
    ],
)
def test_the_launcher_accepts_its_released_options(monkeypatch, line):
    monkeypatch.setattr(launch, "run", lambda command, num_processes, **others: num_processes)
    assert launch.main(line.split()) == 2
