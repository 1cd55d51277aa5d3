"""Invalid command lines: one line names the option, the given value and the accepted values."""

import dataclasses
import signal
from pathlib import Path
from typing import Annotated, Literal

import pytest

from jdml.cli import plan
from jdml.recipes import options
from jdml.recipes.options import (
    Among,
    Count,
    Folder,
    Fraction,
    NewFile,
    Options,
    Positive,
    Seed,
    parse,
    run,
)
from jdml.recipes.pretrain.options import PretrainOptions
from jdml.sharding import make_mesh


@dataclasses.dataclass(frozen=True)
class Inner:
    rate: Positive = 0.1
    free: float | None = None


@dataclasses.dataclass(frozen=True)
class Config(Options):
    steps: Count = 1
    block: Count | None = None
    share: Fraction = 0.5
    seeds: tuple[Seed, ...] = (0,)
    kinds: Annotated[tuple[str, ...], Among(("a", "b"))] = ("a",)
    pairs: tuple[tuple[Count, int], ...] = ((1, 1),)
    out: Folder = Path("runs")
    picture: NewFile | None = None
    inner: Inner = dataclasses.field(default_factory=Inner)


@pytest.mark.parametrize(
    ("line", "said"),
    [
        ("--steps 0", "--steps must be at least 1, got 0."),
        ("--steps x", "--steps: expected a whole number, got 'x'."),
        ("--steps 1e999999", "--steps: expected a whole number"),
        ("--stesp 3", "--stesp is not an option; perhaps you meant --steps."),
        ("--rate 3", "--rate is not an option; perhaps you meant --inner.rate."),
        ("--steps", "--steps lacks a value"),
        ("--steps 1 2", "'2' belongs to no option"),
        ("--inner 1", "--inner is a group of options"),
        ("--pairs 1 1 1", "--pairs: expected [[a whole number, a whole number], …], got"),
        ("--out /dev/null/\x1b[2K", "--out /dev/null/\\x1b[2K is not a folder"),
        ("--block -1", "--block must be at least 1, got -1."),
        ("--share 1.5", "--share must be at least 0 and at most 1, got 1.5."),
        ("--share nan", "--share must be at least 0 and at most 1, got nan."),
        ("--inner.rate inf", "--inner.rate must be above 0, got inf."),
        ("--inner.free nan", "--inner.free must be finite, got nan."),
        ("--seeds", "--seeds is empty; give at least one."),
        ("--seeds 1 -1", "--seeds must be at least 0 and at most 4294967295, got -1."),
        ("--kinds a c", "--kinds 'c' is not one of a, b."),
        ("--pairs 1 1 0 1", "--pairs must be at least 1, got 0."),
        ("--out hdfs://host/x", "--out hdfs://host/x: unknown scheme 'hdfs'; give a folder of"),
        ("--out ~no-such-user/x", "--out ~no-such-user/x is not in a known user's home"),
        ("--out /dev/null/x", "--out /dev/null/x is not a folder: /dev/null is a file."),
        ("--picture /nowhere/x.png", "--picture /nowhere/x.png: there is no folder /nowhere."),
    ],
)
def test_one_line_names_the_option(capsys, line, said):
    with pytest.raises(SystemExit) as leaving:
        parse(Config, line.split())
    assert leaving.value.code == 2
    (written,) = capsys.readouterr().err.splitlines()
    assert written.startswith(said)


def test_good_options_are_taken():
    taken = parse(Config, ["--steps", "3", "--inner.rate", "2"], default=Config(share=0.25))
    assert taken == Config(steps=3, share=0.25, inner=Inner(rate=2.0))


@pytest.mark.parametrize(
    ("error", "status", "line"),
    [
        (ValueError("what and how"), 2, "what and how"),
        (OSError("disk"), 1, "disk"),
        (FileNotFoundError(2, "no such text file", "a.txt"), 1, "a.txt: no such text file"),
        (type("Stopped", (Exception,), {"exit_status": 75})("saved"), 75, "saved"),
        (ValueError("a\x1bb"), 2, "a\\x1bb"),
        (KeyError("x"), None, None),
    ],
)
def test_what_a_user_can_mend_is_one_line(capsys, monkeypatch, error, status, line):
    monkeypatch.setattr("sys.argv", ["script"])

    def main(config):
        raise error

    with pytest.raises(SystemExit if status else KeyError) as leaving:
        run(main, Config)
    if status:
        assert leaving.value.code == status
        assert capsys.readouterr().err == f"{line}\n"


def test_an_error_is_also_one_line_if_a_link_leads_to_jdml(capsys, monkeypatch, tmp_path):
    (tmp_path / "linked").symlink_to(Path(options.__file__).parents[1])
    monkeypatch.setattr(options, "__file__", str(tmp_path / "linked/recipes/options.py"))
    with pytest.raises(SystemExit):
        run(lambda config: make_mesh({"data": 0}), Config, arguments=[])
    assert len(capsys.readouterr().err.splitlines()) == 1


def test_interrupted(capsys, monkeypatch):
    monkeypatch.setattr("sys.argv", ["script"])

    def main(config):
        raise KeyboardInterrupt

    with pytest.raises(SystemExit) as leaving:
        run(main, Config)
    assert leaving.value.code == 130


def test_ctrl_c_raises_again_after_the_imports_of_a_command(monkeypatch):
    monkeypatch.setattr("sys.argv", ["script"])
    before = signal.signal(signal.SIGINT, signal.SIG_DFL)
    try:
        run(lambda config: None, Config)
        assert signal.getsignal(signal.SIGINT) is signal.default_int_handler
    finally:
        signal.signal(signal.SIGINT, before)


@pytest.mark.parametrize(
    ("kind", "line"),
    [
        (Config, "--kinds B a"),
        (PretrainOptions, "--method LOCAL --model.norm Layer --data-dtype UInt16"),
        (PretrainOptions, "--mesh.stage 2 --pipeline.schedule GPipe --dry-run --gpus H100:8"),
        (plan.Options, "--algorithm DiLoCo:8 --remat NONE --dtype BFloat16 --mesh FSDP=2 1X2X1"),
    ],
)
def test_a_choice_may_have_any_letter_case(kind, line):
    assert parse(kind, line.split()) == parse(kind, line.lower().split())


def test_letter_case_is_kept_where_it_matters():
    kind = dataclasses.make_dataclass("Units", [("unit", Literal["mb", "Mb"])])
    assert parse(kind, ["--unit", "Mb"]).unit == "Mb"
    with pytest.raises(SystemExit):
        parse(kind, ["--unit", "MB"])
    assert parse(PretrainOptions, ["--data-dtype", "H"]).data_dtype == "H"  # "h" is signed
