"""The record of the planner's decisions matches its programs, and the comparison flags losses."""

import dataclasses
import json

import jax
import jax.numpy as jnp
import pytest

from benchmarks.planning.decisions.__main__ import RECORD
from benchmarks.planning.decisions.comparison import find_regressions, summarize
from benchmarks.planning.decisions.compilations import counting_compilations
from benchmarks.planning.decisions.measure import Result
from benchmarks.planning.decisions.programs import PROGRAMS

WITH_CODEC = "zoo/vit-codec"
BEFORE = Result(fits=True, mesh={"data": 2}, chunks=2, milliseconds=100.0, compilations=2)


def test_the_record_has_each_program_and_each_field():
    recorded = json.loads(RECORD.read_text("utf-8"))["programs"]
    assert list(recorded) == list(PROGRAMS)
    for fields in recorded.values():
        assert dataclasses.asdict(Result(**fields)) == fields


@pytest.mark.parametrize(
    ("changes", "flags"),
    [
        ({"milliseconds": 101.9}, []),
        ({"milliseconds": 102.1}, ["slower"]),
        ({"milliseconds": None, "flops": 1, "sent_bytes": 1}, ["more FLOPs", "more bytes sent"]),
        ({"fits": False}, ["no longer fits"]),
        ({"error": "too large"}, ["no longer fits"]),
        ({"chunks": 1}, ["compiled more than once without savings"]),
        ({"mesh": {"fsdp": 2}}, ["another data size"]),
    ],
)
def test_each_loss_is_flagged(changes, flags):
    after = dataclasses.replace(BEFORE, **changes)
    assert find_regressions(PROGRAMS[WITH_CODEC], BEFORE, after) == flags


def test_a_higher_median_of_compilations_fails():
    lines, is_worse = summarize({WITH_CODEC: (BEFORE, dataclasses.replace(BEFORE, compilations=3))})
    assert "median 2 → 3" in lines[-1]
    assert is_worse


def test_only_distinct_programs_with_a_matmul_count():
    square = jax.ShapeDtypeStruct((3, 3), "float32")
    with counting_compilations() as keys:
        for function in (lambda x: x @ x, lambda x: x @ x, lambda x: x @ x.T, jnp.tanh):
            jax.jit(function).lower(square).compile()
    assert len(keys) == 2
