"""Warnings before training."""

import re

import pytest

from jdml.recipes.methods import MethodOptions, ScheduleConfig, method_advice
from tests.recipes.methods.fine_tuning import FineTuning


@pytest.mark.parametrize("method", ["sync", "local", "diloco", "streaming-diloco", "gossip"])
def test_the_defaults_of_both_recipes_need_no_advice(method):
    assert method_advice(MethodOptions(method=method), 200, 4) == []
    assert method_advice(FineTuning(method=method), 30, 2) == []


@pytest.mark.parametrize(
    ("given", "line"),
    [
        ({"method": "diloco", "outer_momentum": 0.9}, "overshoots in a run of 20 rounds"),
        ({"codec": "top_k"}, "before --optimizer adamw, which may .* diverge"),
        ({"method": "server", "codec": "one_bit"}, "diverge"),
        ({"method": "local", "every": 30}, "the last 20 belong to no round.* 210 steps"),
        ({"method": "sparse"}, "needs 100 rounds .* has 20"),
        ({"method": "gossip", "codec": "int4"}, "--method choco"),
        ({"codec": "int4", "error_feedback": False}, "without error feedback"),
        ({"fraction": 0.5}, "--fraction 0.5 has no effect with --codec int8"),
        ({"codec": "none", "topology": "ring"}, "--topology ring has no effect"),
        ({"method": "one-bit-adam", "freeze_step": 200}, "never fixed"),
        ({"optimizer": "sgd"}, "learns slowly"),
        ({"optimizer": "sgd", "schedule": ScheduleConfig(peak=0.1)}, "weights by 1.0% per step"),
    ],
)
def test_a_setting_that_fails_or_has_no_effect_is_named(given, line):
    assert re.search(line, "\n".join(method_advice(MethodOptions(**given), 200, 4)))


def test_the_same_settings_get_no_warning_where_they_work():
    assert method_advice(MethodOptions(method="diloco", outer_momentum=0.9), 1000, 4) == []
    assert method_advice(MethodOptions(method="local", codec="int2"), 200, 4) == []


def test_the_number_of_workers_is_checked():
    assert "only one worker" in method_advice(MethodOptions(method="local"), 200, 1)[0]
    with pytest.raises(ValueError, match="--backups 2 needs at least 3 workers"):
        method_advice(MethodOptions(method="backup", backups=2), 200, 2)
    with pytest.raises(ValueError, match="diverges with 4 workers"):
        method_advice(MethodOptions(method="elastic", elasticity=0.5), 200, 4)
