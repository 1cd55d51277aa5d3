"""With the guard, operations that move sharded rows give NumPy's result (``sweep.py``)."""

import jax
import pytest

from jdml.compiler.gradient_passes.xla_workarounds.moves import find_gather_reason
from jdml.sharding import collectives
from tests.one_device.layouts import mesh_of
from tests.one_device.move_programs import Case, MoveProgram, draw_case
from tests.one_device.moves import (
    MOVES,
    Accumulate,
    Extend,
    Gather,
    Pad,
    Reshape,
    Scatter,
    Slice,
    Update,
    Window,
)

# These are wrong on eight shards.
WRONG_IN_XLA = [
    Case(Pad(16, 1, -1), operands=None),
    Case(Window(16, "sum", 2, 2, padding=(1, 0)), operands=None),
    Case(Window(34, "sum", 2, 2, dilation=2), result=None),
]

# These abort XLA, or fail to compile.
OTHER_FAULTS = {
    "uneven reshape": (8, Case(Reshape(39, (78, 1, 1)))),
    "dilating replicated rows": (3, Case(Pad(6, 0, 1, interior=1), operands=None)),
    "cropping replicated rows": (3, Case(Pad(3, 0, -2), operands=None)),
    "update by a slice": (4, Case(Update(24, 0, 22, "constant"), operands=None)),
    "update of one row": (2, Case(Update(2, 0, 1, "constant"), operands=None)),
    "range that is set": (4, Case(Update(12, 0, 10, "set"), operands=None)),
    "range that is added to": (6, Case(Update(18, 0, 17, "add"), operands=None)),
}

# XLA needs no guard for these, although they resemble its faults.
RIGHT_IN_XLA = {
    "gradient that pads few rows": (8, Case(Slice(24, 2, 4))),
    "reflected padding": (8, Case(Extend(16, "reflect", 1, 2))),
    "uneven scatter of a gradient": (4, Case(Gather(16, 7), result=None)),
    "single row that is set": (4, Case(Update(15, 11, 12, "set"), operands=None)),
    "unsigned indices": (4, Case(Accumulate(18, "sort"), result=None)),
    "single index": (2, Case(Scatter(8, 1, "max"), result=None)),
}


def test_moves_that_xla_gets_wrong_are_right():
    assert not MoveProgram(WRONG_IN_XLA, mesh_of({"seq": 8})).list_wrong_results()


@pytest.mark.slow
def test_without_the_guard_they_are_wrong():
    """If this fails with every supported JAX, XLA is mended: run ``sweep.py --unguarded``."""
    assert MoveProgram(WRONG_IN_XLA, mesh_of({"seq": 8}), False).list_wrong_results()


@pytest.mark.slow
@pytest.mark.parametrize("fault", OTHER_FAULTS)
def test_other_faults_of_xla_are_avoided(fault):
    num_shards, case = OTHER_FAULTS[fault]
    assert not MoveProgram([case], mesh_of({"seq": num_shards})).list_wrong_results()


@pytest.mark.slow
@pytest.mark.parametrize("is_guarded", [True, False], ids=["guarded", "plain"])
@pytest.mark.parametrize("name", RIGHT_IN_XLA)
def test_similar_moves_are_right_with_and_without_the_guard(name, is_guarded):
    num_shards, case = RIGHT_IN_XLA[name]
    assert not MoveProgram([case], mesh_of({"seq": num_shards}), is_guarded).list_wrong_results()


@pytest.mark.slow
@pytest.mark.parametrize("sizes", [{"seq": 3}, {"seq": 8}, {"model": 2, "seq": 4}], ids=str)
def test_drawn_moves_are_right(sizes):
    cases = [draw_case(kind, sizes, seed) for kind in MOVES for seed in range(3)]
    assert not MoveProgram(cases, mesh_of(sizes)).list_wrong_results()


@pytest.mark.slow
@pytest.mark.parametrize(
    "move",
    [Slice(1024, 3, 1021), Slice(1024, 1, 1024, 2), Slice(1024, 2, 4), Window(1024, "sum", 2, 2)],
    ids=str,
)
def test_a_move_of_long_shards_sends_no_more_than_without_the_guard(move):
    mesh = mesh_of({"seq": 8})
    sent = []
    for is_guarded in (True, False):
        compiled = MoveProgram([Case(move)], mesh, is_guarded).compile()
        sent.append(sum(x.sent_bytes for x in collectives(compiled, mesh)))
    assert sent[0] <= sent[1]


@pytest.mark.parametrize(
    ("move", "reason"),
    [
        (Window(8, "max", 2, 2), None),
        (Window(6, "max", 2, 2), "pooling with fewer rows than devices"),
        (Pad(8, 1, -1, interior=1), None),
        (Pad(4, 1, 1, interior=1), "interior padding that crops or moves rows far"),
        (Pad(8, -1, 1, interior=1), "interior padding that crops or moves rows far"),
        (Pad(8, 0, 20, interior=1), "interior padding that crops or moves rows far"),
        (Pad(3, 0, 9), None),
        (Pad(3, 2, 9), "padding that keeps fewer rows than devices"),
        (Pad(8, 1, -5), "padding that keeps fewer rows than devices"),
    ],
    ids=str,
)
def test_what_is_not_listed_as_safe_has_a_reason_to_be_gathered(move, reason):
    jaxpr = jax.make_jaxpr(lambda x: move(0, x))(jax.ShapeDtypeStruct((move.rows, 2), "float32"))
    assert find_gather_reason(jaxpr.eqns[0], dim=0, num_shards=4) == reason
