"""The benchmark of ``jdml.jit`` in a small run."""

import numpy as np
import pytest
from rich.console import Console

from benchmarks.step_time import custom_step
from jdml.sharding import make_mesh
from tests.benchmarks.tables import printed_rows

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("make_calls", [custom_step.nnx_calls, custom_step.linen_calls])
def test_the_timed_steps_train_separate_copies_of_one_model(make_calls):
    x = np.ones((16, custom_step.TINY_WIDTH), np.float32)
    calls = make_calls(1, x, make_mesh({"data": 8}))
    expected, *others = ([float(call()), float(call())] for call in calls.values())
    assert expected[1] < expected[0]
    for losses in others:
        assert losses == pytest.approx(expected, rel=1e-5)  # another order of summation


def test_int8_sends_about_a_quarter_of_the_bytes(capsys):
    custom_step.compare_bytes(Console())
    ratios = [float(row[-1]) for row in printed_rows(capsys.readouterr().out)]
    # A block of 256 codes has one scale. The tolerance covers padding and small exact arrays.
    assert ratios == pytest.approx([(256 + 4) / 1024] * 2, abs=0.01)
