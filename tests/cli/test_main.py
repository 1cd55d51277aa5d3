"""The command ``jdml`` and its table of subcommands."""

import contextlib
import importlib
import os
import signal
import subprocess
import sys

import pytest

import jdml
from jdml.cli.main import SUBCOMMANDS, main
from tests.support.marks import slow


def python(*words, **options):
    return subprocess.run([sys.executable, *words], capture_output=True, text=True, **options)


@pytest.mark.slow
def test_a_command_prints_in_ascii():
    environment = os.environ | {"PYTHONIOENCODING": "ascii"}
    assert r"\u27e6" in python("-m", "jdml", "data", "show", "--help", env=environment).stdout


def test_help_names_every_command_and_imports_no_jax():
    done = python("-X", "importtime", "-m", "jdml", "--help", check=True)
    assert all(f"\n  {name} " in done.stdout for name in SUBCOMMANDS)
    imported = {line.split("|")[-1].strip() for line in done.stderr.splitlines()}
    assert "jdml.cli.main" in imported
    assert not imported & {"jax", "numpy", "tyro"}


@pytest.mark.slow
def test_finetune_imports_neither_the_asynchronous_nor_the_linear_parts():
    done = python("-X", "importtime", "-m", "jdml", "finetune", "--no-best", "--learning-rat=1")
    *imported, line = (line.split("|")[-1].strip() for line in done.stderr.splitlines())
    assert done.returncode == 2
    assert line == "--learning-rat is not an option; perhaps you meant --learning-rate."
    assert "jdml.recipes.pipeline" in imported
    parts = (
        "communicate.pace",
        "aggregate.linear",
        "models.linear",
        "optimize",
        "estimators",
    )
    assert [x for x in imported if x.startswith(tuple(f"jdml.{part}" for part in parts))] == []


def test_version(capsys):
    main(["--version"])
    assert capsys.readouterr().out == f"jdml {jdml.__version__}\n"


@pytest.mark.parametrize(
    ("name", "said"),
    [("fine-tune", "perhaps you meant jdml finetune."), ("--steps", "expected train, finetune,")],
)
def test_an_unknown_command_gets_the_nearest(capsys, name, said):
    with pytest.raises(SystemExit) as leaving:
        main([name])
    assert leaving.value.code == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert said in line


@pytest.mark.parametrize("words", ["jdml plan", slow("jdml generate")])
def test_ctrl_c_while_a_command_imports_leaves_no_trace(tmp_path, monkeypatch, words):
    (tmp_path / "jax.py").write_text("import signal\nsignal.raise_signal(signal.SIGINT)\n")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=":")
    # A shell ignores the signal in its background jobs, and children inherit this.
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        done = python("-m", *words.split())
    finally:
        signal.signal(signal.SIGINT, before)
    assert (done.returncode, done.stderr) == (-signal.SIGINT, "")


def test_the_launcher_starts_a_command_of_jdml():
    done = python("-m", "jdml", "launch", "-n", "2", "--", "jdml", "--version", check=True)
    assert sorted(done.stdout.splitlines()) == [f"[{n}] jdml {jdml.__version__}" for n in (0, 1)]


@pytest.mark.slow
@pytest.mark.parametrize("name", SUBCOMMANDS)
def test_every_command_has_its_help(capsys, name):
    with contextlib.suppress(SystemExit):
        importlib.import_module(f"jdml.cli.{name}").command(["--help"])
    assert f"usage: jdml {name} " in capsys.readouterr().out
