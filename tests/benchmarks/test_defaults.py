import dataclasses
import re

import pytest

from benchmarks.recipes import defaults
from jdml.recipes.finetune import FinetuneOptions
from jdml.recipes.parse.unset import is_unset
from tests.support.pretrained_folder import write_model


def test_a_variant_changes_one_chosen_value():
    given = FinetuneOptions()
    chosen = dataclasses.replace(given, steps=60, batch=8)
    assert defaults.varied(chosen, given, "steps/2").steps == 30
    faster = defaults.varied(chosen, given, "rate*3")
    assert faster.schedule.peak == pytest.approx(3e-3)
    assert is_unset(faster.steps)


@pytest.mark.slow
def test_a_run_in_miniature_learns(tmp_path, capsys):
    write_model(tmp_path)
    losses = defaults.main(defaults.Config(str(tmp_path), 4, 4, variants=("default",)))
    before = re.search(r"([\d.]+) before", capsys.readouterr().out)
    assert losses["default"] < float(before[1])
