"""What the picture of a run shows."""

import pytest

from jdml.train.monitor import report


def rows(sent, last=2.0):
    return [
        {"step": 0, "loss": None, "val_loss": 4.0, "bytes_sent": 0},
        {"step": 1, "loss": float("nan"), "bytes_sent": sent},
        {"step": 2, "loss": 2.5, "val_loss": last, "bytes_sent": 2 * sent},
    ]


@pytest.mark.slow
@pytest.mark.parametrize(("sent", "num_panels"), [([8], 1), ([8, 8], 1), ([8, 32], 2)])
def test_bytes_have_a_panel_only_if_they_differ(monkeypatch, sent, num_panels):
    figures = []
    monkeypatch.setattr(report, "write_figure", lambda figure, *_, **__: figures.append(figure))
    report.plot_runs({f"run {k}": rows(size, 2.0 + k) for k, size in enumerate(sent)}, "loss.png")
    (figure,) = figures
    assert len(figure.axes) == num_panels
    for panel in figure.axes:
        names = [text.get_text() for text in panel.texts]
        assert names == ["run 0\n2.000", "run 1\n3.000"][: len(sent)]
        assert [list(line.get_ydata()) for line in panel.lines[:2]] == [[2.5], [4.0, 2.0]]


@pytest.mark.slow
def test_the_last_value_stands_at_the_end_and_the_saved_one_above(monkeypatch):
    figures = []
    monkeypatch.setattr(report, "write_figure", lambda figure, *_, **__: figures.append(figure))
    own = [
        {"step": n, "loss": 9.0, "train_loss": x, "val_auc": 1 / x}
        for n, x in enumerate((3.0, 1.0, 2.0))
    ]
    report.plot_runs({"run": own}, "loss.png", saved_steps={"run": 1}, metrics=["val_auc"])
    panels = figures[0].axes
    assert [panel.texts[0].get_text() for panel in panels] == ["run\n2.000", "run\n0.500"]
    assert all(panel.get_legend().texts[-1].get_text() == "kept model: 1.000" for panel in panels)


def test_a_single_worker_has_no_ratio_of_bytes():
    line = report.comparison("int8", rows(0), "exact", rows(0), "nats")
    assert line.endswith("int8 is +0.00% in loss; a single worker sends nothing.")
