"""On eight H100s, jdml shards large examples as well as by hand, by the estimated step time."""

import pytest
from rich.console import Console

from benchmarks.plain.__main__ import lower_with_jdml, measure
from benchmarks.spatial.__main__ import lower_by_hand, make_model
from benchmarks.spatial.models import PROGRAMS

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("name", "way"), [("autoencoder", "jit"), ("volume", "trainer"), ("weather", "jit")]
)
def test_planned_rows_cost_no_more_than_rows_by_hand(name, way):
    program = PROGRAMS[name]
    by_hand = measure(lower_by_hand(program, dim=1))
    own = measure(lower_with_jdml(make_model(program), way, console=Console(quiet=True)))
    assert own.milliseconds <= 1.05 * by_hand.milliseconds
    assert own.sent_gigabytes <= by_hand.sent_gigabytes
