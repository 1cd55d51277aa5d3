"""The picture of the links benchmark: bytes, and measured and predicted time."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from jdml.train.monitor.report import write_figure


def draw(measured: Mapping[str, Any], title: str, path: Path) -> Path:
    """Draws two panels of bars, with one method per row.

    Args:
      measured: ``Measured`` by method.
      title: Title above both panels.
      path: Output file (.png).
    """
    import matplotlib

    matplotlib.use("Agg")
    from matplotlib import pyplot

    names = list(measured)[::-1]
    rows = range(len(names))
    figure, (left, right) = pyplot.subplots(
        1, 2, figsize=(10, 0.8 + 0.28 * len(names)), sharey=True, layout="constrained"
    )
    figure.suptitle(title)
    shades = ["C1" if name.startswith("torch") else "C0" for name in names]
    left.barh(rows, [measured[name].sent_bytes / 1e6 for name in names], color=shades)
    left.set(xscale="log", xlabel="MB that a worker sends, headers included")
    left.set_yticks(rows, names)
    right.barh(rows, [measured[name].seconds for name in names], color=shades)
    known = [i for i in rows if measured[names[i]].predicted is not None]
    right.plot([measured[names[i]].predicted for i in known], known, "k|", markersize=11)
    right.set(xscale="log", xlabel="seconds per mean (|: cost model)")
    path.parent.mkdir(parents=True, exist_ok=True)
    write_figure(figure, path, dpi=130)
    pyplot.close(figure)
    return path
