"""What a method does not use or cannot do is refused in one line."""

import re
from pathlib import Path
from typing import get_args

import pytest

from jdml.recipes.methods import MethodName, MethodOptions
from jdml.recipes.methods.table import METHODS, SETTINGS
from jdml.recipes.options import parse
from jdml.recipes.parse.fields import spelled


@pytest.mark.parametrize(
    ("given", "line"),
    [
        ({"every": 5}, "--every 5 is not used by --method sync; .* use --method local, diloco"),
        ({"method": "local", "outer_momentum": 0.0}, "--outer-momentum 0.0 is not used"),
        ({"method": "sparse", "codec": "int4"}, "--codec int4: .* its own 2-bit format"),
        ({"method": "sparse", "codec": "int8"}, "--codec int8: .* its own 2-bit format"),
        ({"method": "sparse", "topology": "ring"}, "--topology ring is not used"),
        ({"method": "sparse", "error_feedback": False}, "--no-error-feedback: "),
        ({"method": "gossip", "codec": "top_k"}, "--codec top_k does not work with"),
        ({"method": "choco", "graph": "exponential"}, "--graph exponential is directed"),
        ({"method": "server", "optimizer": "muon"}, "use --optimizer adamw or sgd"),
        ({"codec": "power_sgd", "topology": "ring"}, "power_sgd has its own exchange"),
        ({"codec": "top_k", "fraction": 0.0}, "--fraction 0 sends nothing"),
        ({"method": "dgc"}, "use --optimizer sgd"),
        ({"momentum": 0.5}, "--momentum 0.5 is not used by --optimizer adamw"),
        ({"method": "streaming-diloco", "fragments": 11}, "at most --every, which is 10"),
        ({"method": "streaming-diloco", "delay": 10, "mixing": 0.5}, "--delay 10 must be below"),
        ({"method": "diloco", "outer_momentum": 1.0}, "--outer-momentum must be .* below 1"),
    ],
)
def test_a_refusal_names_the_option(given, line):
    with pytest.raises(ValueError, match=line) as error:
        MethodOptions(**given)
    assert "\n" not in str(error.value)


def test_a_command_line_gives_the_options():
    words = [
        "--method",
        "streaming-diloco",
        "--every",
        "6",
        "--delay",
        "0",
        "--outer-momentum",
        "0",
    ]
    options = parse(MethodOptions, words)
    assert (options.interval, options.delay, options.outer_step) == (6, 0, (0.7, 0.0))


def test_the_page_has_every_method_with_its_settings():
    page = (Path(__file__).parents[3] / "docs/reference/commands.md").read_text()
    assert tuple(METHODS) == get_args(MethodName)
    for name, method in METHODS.items():
        row = re.search(rf"^\| \[`{name}`\].*", page, re.MULTILINE)[0]
        listed = {one for one in SETTINGS if f"`--{spelled(one)}`" in row}
        assert listed == set(method.settings) - {"topology"}, name
