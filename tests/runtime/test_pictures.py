"""Names of lines stay inside the panel and do not overlap."""

import itertools

import pytest

from jdml.runtime.pictures import Named, make_panels, name_lines


@pytest.mark.slow
def test_names_keep_clear_of_each_other():
    pytest.importorskip("matplotlib")
    _, panels = make_panels(1, 1, 3.0)
    panel = panels[0, 0]
    panel.set_yscale("log")
    panel.set_ylim(1e-3, 1)
    ends = {"top": 1.0, "high": 0.9, "two\nrows": 0.8, "low": 1e-9, "none": float("nan")}
    name_lines(panel, [Named(name, "C0", end) for name, end in ends.items()])
    heights = {text.get_text(): text.xy[1] for text in panel.texts}
    assert min(heights.values()) == heights["low"] == 0
    assert max(heights.values()) <= 1
    ordered = sorted(heights.values())
    assert all(after - before > 0.04 for before, after in itertools.pairwise(ordered))
    assert heights["two\nrows"] < heights["high"] < heights["top"]
