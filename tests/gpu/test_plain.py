"""On eight H100s, jdml is not slower than plain ``jax.jit``, by the estimated step time."""

import pytest
from rich.console import Console

from benchmarks.plain.__main__ import lower_plain, lower_with_jdml, measure
from benchmarks.plain.programs import PROGRAMS

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore:.*repeat each other's work"),
]


@pytest.mark.parametrize(
    ("name", "way", "mesh"),
    [
        ("odd_nodes", "jit", None),
        ("odd_nodes", "trainer", None),
        ("odd_batch", "jit", {"data": 8}),
        ("few_tokens", "jit", None),
        ("switched_experts", "jit", None),
        ("switched_experts", "trainer", None),
    ],
)
def test_a_planned_step_costs_no_more(name, way, mesh):
    model = PROGRAMS[name]()
    plain = measure(lower_plain(model))
    own = measure(lower_with_jdml(model, way, mesh=mesh, console=Console(quiet=True)))
    # jdml's options change the schedule a little, and the Trainer also computes a gradient norm.
    assert own.milliseconds <= 1.02 * plain.milliseconds
    assert own.sent_gigabytes <= 1.001 * plain.sent_gigabytes
