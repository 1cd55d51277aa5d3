"""Each form of attention gets splash if that supports it, and the plan names what runs."""

import pytest

from jdml.compiler.planning.loop.candidates import Measurement
from jdml.compiler.planning.loop.stored import read_stored_plan
from tests.support.attention_forms import find_implementation, lower_and_describe

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("tpus", ["v6e"], indirect=True)]

CASES = {
    "scaled-query": ("jit", "scaled-query", {}, "(splash)"),
    "soft-cap": ("Trainer", "soft-cap", {}, "(splash)"),
    "narrow-values": ("jit", "narrow-values", {}, "(splash)"),
    "computed-mask": ("Trainer", "computed-mask", {"mesh": {"fsdp": 4, "model": 2}}, "(splash)"),
    "fits": ("Trainer", "learned-bias", {}, "faster than tiles, and splash takes no bias"),
    "underestimated": ("jit", "float-mask", {"memory": 5e9}, "its scores may not fit"),
    "seq": ("Trainer", "alibi", {"mesh": {"data": 4, "seq": 2}}, "(tiled)"),
}


def measure_without_libtpu(lower, *_):
    return Measurement(6e9 if find_implementation(lower()) == "is unfused" else 1e6), None


@pytest.mark.parametrize("name", CASES)
def test_the_plan_names_what_runs(tpus, name, monkeypatch):
    monkeypatch.setattr("jdml.compiler.planning.loop.measure._compile", measure_without_libtpu)
    entry_point, form, options, words = CASES[name]
    options = {"mesh": {"data": 8}, "memory": 1e10, **options}
    step, _, line = lower_and_describe(entry_point, form, 1024, **options)
    assert words in line
    if name == "fits":  # A restart reuses the choice.
        assert read_stored_plan(step._state.planner.record).candidate.policy.stores_scores
