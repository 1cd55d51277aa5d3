"""Released command lines are still accepted; ``commands.txt`` has every option of 0.1 to 0.9."""

import pkgutil
from pathlib import Path

import pytest

from jdml.cli import launch
from jdml.recipes.options import parse

OPTIONS = {
    "train": "jdml.recipes.pretrain:PretrainOptions",
    "finetune": "jdml.recipes.finetune:FinetuneOptions",
    "data show": "jdml.cli.data:Show",
    "data prepare": "jdml.cli.data:Prepare",
    "generate": "jdml.cli.generate:Config",
    "export": "jdml.cli.export:Config",
    "check": "jdml.cli.check:Config",
    "plan": "jdml.cli.plan:Options",
    "choose": "jdml.cli.choose:Options",
    "checkpoint": "jdml.cli.checkpoint:Command",
    "islands": "jdml.cli.islands:Command",
}


def lines_of(command):
    lines = Path(__file__).with_name("commands.txt").read_text("utf-8").splitlines()
    found = [x.removeprefix(command).split() for x in lines if x.startswith(f"{command} ")]
    assert found
    return found


@pytest.mark.parametrize("command", OPTIONS)
def test_every_released_option_is_accepted(command, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    kind, refused = pkgutil.resolve_name(OPTIONS[command]), []
    for words in lines_of(command):
        try:
            parse(kind, words)
        except SystemExit:
            refused.append(f"{' '.join(words)}\n  {capsys.readouterr().err}")
    assert not refused, "".join(refused)


def test_the_launcher_accepts_its_released_options(monkeypatch):
    monkeypatch.setattr(launch, "run", lambda command, num_processes, **others: num_processes)
    assert [launch.main(words) for words in lines_of("launch")] == [2, 2]
