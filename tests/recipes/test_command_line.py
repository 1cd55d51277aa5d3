"""What the words of a command line mean, and which names an option has."""

import dataclasses
import enum
import math
from pathlib import Path
from typing import Annotated, ClassVar

import pytest
import tyro

from jdml.recipes.config_file import write_config
from jdml.recipes.options import parse
from jdml.recipes.parse.unset import auto_default, is_unset


@dataclasses.dataclass(frozen=True)
class Scaling:
    factor: float = 1.0


@dataclasses.dataclass(frozen=True)
class Schedule:
    peak: float = 0.1
    warmup_steps: int = 0
    restart: bool = True
    scaling: Scaling | None = None


@dataclasses.dataclass(frozen=True)
class Config:
    usual: ClassVar[int] = 1
    prompt: Annotated[str, tyro.conf.Positional] = ""
    batch: int = auto_default(30)
    dry_run: bool = False
    maybe: bool | None = None
    name: str | None = "x"
    out: Path = Path("runs")
    rates: tuple[float, ...] | None = ()
    files: list[str] = dataclasses.field(default_factory=list)
    size: tuple[int, int] = (1, 1)
    pairs: tuple[tuple[int, str], ...] = ()
    schedule: Schedule = Schedule(auto_default(0.5), auto_default(4))
    derived: int = dataclasses.field(default=0, init=False)


@pytest.mark.parametrize(
    "line",
    [
        "--batch 1 --batch=-2 --dry_run text",
        "--dry-run --no-dry-run --schedule.no-restart --schedule.warmup_steps 1",
        "--maybe False --name None --rates None",
        "--name null --out $HOME/~/a\\b --files None off",
        "--name= --rates --files -",
        "--name=--batch --rates=-1 -2e-3 -inf",
        "--size 2 3 text --pairs 1 a 2 b",
        "--files a -- --help",
        "--files a --batch 1 text",
    ],
)
def test_a_line_means_what_it_means_to_tyro(line):
    assert parse(Config, line.split()) == tyro.cli(Config, args=line.split())


def test_further_spellings():
    found = parse(Config, ["- a list", "--dry-run=true", "--schedule.scaling.factor", "inf"])
    schedule = Schedule(0.5, 4, scaling=Scaling(math.inf))
    assert found == Config("- a list", dry_run=True, schedule=schedule)
    assert not parse(Schedule, ["--restart", "false"]).restart
    assert parse(Config, ["--maybe", "--dry-run", "no"]) == Config("no", dry_run=True, maybe=True)
    assert parse(Config, ["--maybe", "--maybe", "None"]).maybe is None
    assert parse(Config, ["--", "--dry-run"]) == Config("--dry-run")


def test_a_repeated_list_grows_and_a_replaced_value_is_named(capsys):
    line = "--files a b --pairs 1 x --files=c --pairs 2 y --name a --name a"
    found = parse(Config, line.split())
    assert (found.files, found.pairs) == (["a", "b", "c"], ((1, "x"), (2, "y")))
    assert not capsys.readouterr().err
    assert parse(Config, ["--size", "1", "2", "--size", "3", "4"]).size == (3, 4)
    assert "--size takes one value, so only the last one is used: 3 4." in capsys.readouterr().err


def test_only_what_is_not_given_stays_open(tmp_path):
    found = parse(Config, ["--schedule.peak", "0.5"])
    assert found == Config()
    assert is_unset(found.batch)
    assert is_unset(found.schedule.warmup_steps)
    assert not is_unset(found.schedule.peak)
    assert not is_unset(parse(Config, ["--batch", "30"]).batch)
    write_config(found, tmp_path / "config.yaml")
    again = parse(Config, ["--config", str(tmp_path / "config.yaml")])
    assert (again.batch, is_unset(again.batch)) == (30, False)


def test_usual_names_work_on_the_line_and_in_files(tmp_path):
    (tmp_path / "a.yaml").write_text("learning_rate: 1\nlr: 1\nbatch_size: 3\noutput_dir: there")
    found = parse(Config, ["--config", str(tmp_path / "a.yaml"), "--lr", "2", "--schedule.peak=2"])
    assert (found.schedule.peak, found.batch, found.out) == (2, 3, Path("there"))


@pytest.mark.parametrize(
    ("line", "said"),
    [
        ("--lr 1 --schedule.peak 2", "same option"),
        ("--config twice.yaml", "twice.yaml:2: batch 1 and batch-size 2"),
        ("--per_device_train_batch_size 2", "is not an option"),
        ("--warmup_steps 2", "meant --schedule.warmup-steps"),
        ("--learning-rat 2", "meant --learning-rate"),
        ("--max-length 2", "not an option"),
        ("--usual 2", "not an option"),
        ("--derived 2", "not an option"),
        ("--dry-run=maybe", "--dry-run: expected true or false"),
        ("--no-dry-run=true", "not an option"),
        ("--no-batch", "not an option"),
        ("--size 1 --batch 2", "--size lacks a value"),
        ("--schedule.scaling", "--schedule.scaling lacks a value"),
        ("--schedule.scaling.factor 2 --schedule.scaling None", "contradict"),
        ("a --prompt b", "same option"),
        ("a -x", "'-x' belongs to no option"),
    ],
)
def test_other_names_are_refused(capsys, tmp_path, monkeypatch, line, said):
    monkeypatch.chdir(tmp_path)
    Path("twice.yaml").write_text("batch: 1\nbatch_size: 2")
    with pytest.raises(SystemExit, match="2"):
        parse(Config, line.split())
    assert said in capsys.readouterr().err


def test_a_union_has_subcommands(capsys):
    assert parse(Scaling | Schedule, ["scaling", "--factor", "2"]) == Scaling(2)
    for words, status in (([], "2"), (["other"], "2"), (["--help"], "0")):
        with pytest.raises(SystemExit, match=status):
            parse(Scaling | Schedule, words)
        assert "schedule" in "".join(capsys.readouterr())


def test_tyro_reads_other_types(tmp_path):
    Colour = enum.Enum("Colour", "red blue")

    @dataclasses.dataclass(frozen=True)
    class Other:
        colour: Colour = Colour.red
        steps: Annotated[int, tyro.conf.arg(aliases=["-n"])] = 1
        seed: int = 0

    (tmp_path / "a.yaml").write_text("seed: 3\ncolour: blue")
    words = ["-n", "2", "--config", str(tmp_path / "a.yaml")]
    assert parse(Other, words) == Other(Colour.blue, 2, 3)
