"""With the guard, single operations give one device's result in every layout (``sweep.py``)."""

import pytest

from tests.one_device.layouts import KINDS, draw_layout, mesh_of, parse_layout, wrong_layouts

SIZES = {"A": 2, "B": 2, "C": 2}

# The guard rewrites these layouts, but a matmul or gather that it mispredicts is left to XLA.
RIGHT_IN_XLA = {
    "order of devices": [
        "matmul bi,io->bo of 8 rows and width 32: b:A+B i:C | i:C o:B | b:A+B o:C",
        "3x3 convolution of 8 rows, 32 to 32: b:A+B i:C | i:C o:B | b:A+B o:C",
    ],
    "rarer layouts": [
        "matmul bi,io->bo of 32 rows and width 8: b:B+A i:C | i:C o:A | b:A+B o:C",
        "matmul bshi,bthi->bhst of 8 rows and width 32: h:A i:B+C | h:A i:B+C | h:A+C",
        "matmul ebi,eio->ebo of 32 rows and width 8, gradient 0: e:A o:C+B | e:A o:C+B | e:A+C b:B",
        "1x1 convolution of 16 rows, 8 to 1, gradient 1: b:C h:A w:B | b:C+B h:A | i:C",
        "gather in each row of 8 rows and 32 entries: b:A+C v:B | b:A s:B+C | s:A+C d:B",
    ],
    "grouped and spatially sharded convolutions": [
        "grouped convolution of 32 rows, 8 to 8, gradient 1: b:C+B o:A | b:A+B | o:A+B",
        "depthwise convolution of 16 rows, 4 to 16, gradient 1: b:A+B | b:A o:C+B | o:C",
        "dilated convolution of 16 rows, 8 to 1, gradient 0: h:B | i:A | b:B h:A+C",
        "3x3 convolution of 8 rows, 32 to 32: w:B+C | i:A o:C | w:B o:C",
    ],
}


@pytest.mark.quick("order of devices-guarded")
@pytest.mark.parametrize("is_guarded", [True, False], ids=["guarded", "plain"])
@pytest.mark.parametrize("group", RIGHT_IN_XLA)
def test_intricate_layouts_are_right_with_and_without_the_guard(group, is_guarded):
    layouts = list(map(parse_layout, RIGHT_IN_XLA[group]))
    assert not list(map(str, wrong_layouts(layouts, mesh_of(SIZES), is_guarded)))


def test_halos_come_from_the_neighbors_in_the_order_of_the_spec():
    lines = [
        "depthwise convolution of 32 rows, 8 to 8, gradient 1: b:C h:B+A | b:C h:B+A | o:B+A",
        "grouped convolution of 16 rows, 4 to 16: w:B+A | i:A o:B+C | w:B+A",
        "transposed convolution of 16 rows, 4 to 16: h:A w:C+B | - | h:A w:C+B",
        "transposed convolution of 16 rows, 4 to 16, gradient 1: h:A w:C+B | h:A w:C+B | -",
    ]
    assert not list(map(str, wrong_layouts(list(map(parse_layout, lines)), mesh_of(SIZES))))


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_drawn_layouts_are_right(kind):
    layouts = [draw_layout(kind, SIZES, seed) for seed in range(15)]
    assert not list(map(str, wrong_layouts(layouts, mesh_of(SIZES))))
