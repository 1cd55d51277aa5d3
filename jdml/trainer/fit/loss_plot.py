"""Draws the plot that ``Trainer.fit`` leaves in the run's folder."""

from pathlib import Path

from jdml.train import RunResult
from jdml.train.monitor.log_rows import summarize
from jdml.train.monitor.report import plot_runs
from jdml.train.running.result import get_lazy_rows
from jdml.trainer.state.lineage import best_record

_MAX_PLOTTED_METRICS = 4
"""The maximum number of metrics that get a panel below the loss."""


def plot_losses(result: RunResult, folder: Path) -> None:
    """Writes ``loss.png``: the loss, the metric of ``best=``, and other validation metrics."""
    rows = summarize(get_lazy_rows(result)).outline  # The log's records, thinned out if it is long.
    if not rows:
        return
    last_values = {name: x for record in rows for name, x in record.items() if x is not None}
    names = [
        *(best_record(folder).get("metrics") or ()),
        *(x for x in last_values if x.startswith("val_")),
    ]
    scalars = [x for x in dict.fromkeys(names) if isinstance(last_values.get(x), int | float)]
    plot_runs(
        {"": rows},
        folder / "loss.png",
        unit="",
        title=folder.name,
        saved_steps={"": result.step},
        metrics=[x for x in scalars if x != "val_loss"][:_MAX_PLOTTED_METRICS],
    )
