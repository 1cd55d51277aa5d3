"""The text of ``--help``."""

import dataclasses
from pathlib import Path
from typing import Annotated, Literal

import pytest
import tyro

from jdml.recipes.options import Count, Options, parse


@dataclasses.dataclass(frozen=True)
class Shape:
    """Sizes.

    Args:
      width, depth: in ``units``,
        of the model.
    """

    width: int = 1
    depth: int = 2


@dataclasses.dataclass(frozen=True)
class Methods(Options):
    """How workers agree."""

    every: Count | None = None
    """Steps of a round."""
    method: Literal["sync", "local"] = "sync"
    """The algorithm."""


@dataclasses.dataclass(frozen=True)
class Config(Methods):
    """Trains."""

    folder: Annotated[Path, tyro.conf.Positional] = Path("run")
    method: Literal["sync", "local"] = "local"

    with_plots: bool = True
    rates: tuple[float, ...] = (1e-3, 2.0)
    shape: Shape = dataclasses.field(default_factory=lambda: Shape(depth=3))


def shown(capsys, kind, *words):
    with pytest.raises(SystemExit, match="0"):
        parse(kind, words, prog="jdml try")
    return capsys.readouterr().out


def test_each_class_has_a_section(capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "100")
    assert shown(capsys, Config, "--help") == (
        """usage: jdml try FOLDER [OPTIONS]

Trains.

  --config FILE               YAML file with options; the command line overrides it.
  --help [WORD]               This text; with a word, only the options that mention it.

  FOLDER                      [run]

  --[no-]with-plots           [on]
  --rates X …                 [0.001 2]

How workers agree.
  --every N                   Steps of a round.
  --method sync|local         The algorithm. [local]

--shape.*  Sizes.
  --shape.width N             in units, of the model. [1]
  --shape.depth N             in units, of the model. [3]
"""
    )


def test_a_word_selects_options_and_a_file_gives_the_defaults(capsys, tmp_path):
    (tmp_path / "run.yaml").write_text("every: 7")
    text = shown(capsys, Config, "--config", str(tmp_path / "run.yaml"), "--help", "round")
    assert text.endswith("\nHow workers agree.\n  --every N" + " " * 19 + "Steps of a round. [7]\n")
    assert "--method" not in text


def test_a_long_group_is_described_on_request(capsys):
    many = dataclasses.make_dataclass("Many", [(f"x{n}", int, n) for n in range(30)], frozen=True)
    kind = dataclasses.make_dataclass("Outer", [("model", many, many())])
    short = shown(capsys, kind, "-h")
    assert "--help model. also describes x8, x9," in short
    assert "--model.x8" not in short
    assert "--model.x29" in shown(capsys, kind, "--help", "model.")
