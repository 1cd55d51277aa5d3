"""The table, its summary and the picture."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from rich.console import Console

from experiments.local_sgd.config import Config
from experiments.local_sgd.methods import DILOCO, LARGE_BATCH, LOCAL, SPARSE, SYNCHRONOUS, Method
from experiments.results import make_folder, show
from experiments.tables import make_table
from jdml.communicate.cost import Link, collective_cost
from jdml.runtime.pictures import FONT, GREY, colour_of, make_panels, write_figure
from jdml.runtime.storage import replace_text
from jdml.train.monitor.progress import format_bytes

Row = dict[str, Any]
Rows = Mapping[str, Sequence[Row]]


def write_report(config: Config, rows: Rows, console: Console, title: str) -> Path:
    """Writes ``table.md``, ``summary.txt`` and ``local_sgd.png`` to the folder ``report``."""
    folder = config.out / "report"
    make_folder(folder)
    head, body = table_of(config, rows)
    shown = make_table(
        f"{title}, after {config.steps} steps",
        head[:1],
        head[1:],
        f"The time of the exchanges is predicted for a link of {config.link_mbit:g} Mbit/s with a "
        f"latency of {config.link_ms:g} ms.",
    )
    for cells in body:
        shown.add_row(*cells)
    show(console, shown)
    lines = ["| " + " | ".join(cells).replace("\n", " ") + " |" for cells in (head, *body)]
    lines.insert(1, "|---|" + "---:|" * (len(head) - 1))
    replace_text(folder / "table.md", "\n".join(lines) + "\n")
    summary = summarise(config, rows)
    replace_text(folder / "summary.txt", "".join(line + "\n" for line in summary))
    for line in summary:
        console.print(line, markup=False)
    plot(config, rows, folder / "local_sgd.png", title)
    console.print(f"\nWrote to {folder}: summary.txt, table.md, local_sgd.png")
    return folder


def table_of(config: Config, rows: Rows) -> tuple[list[str], list[list[str]]]:
    """Column names, and one line per method."""
    head = [
        "method",
        "validation\nloss",
        "loss against\nsynchronous",
        "bits per\nweight\nand round",
        "sent per\ndevice",
        "bytes against\nsynchronous",
        f"exchanges at\n{config.link_mbit:g} Mbit/s",
    ]
    base = rows[SYNCHRONOUS][-1] if SYNCHRONOUS in rows else None
    sent = {name: exchanged(config, log) for name, log in rows.items()}
    body = []
    for name, log in rows.items():
        method, last = config.method(name), log[-1]
        body.append(
            [
                *(name, f"{last['val_loss']:.3f}", gap(last, base) if base else ""),
                *(f"{bits(config, method, log):.3g}", format_bytes(sent[name])),
                one_in(sent[name], sent[SYNCHRONOUS]) if base else "",
                f"{exchange_seconds(config, method, log):.0f} s",
            ]
        )
    return head, body


def summarise(config: Config, rows: Rows) -> list[str]:
    """Compares the loss of SparseLoCo with those of the dense methods."""
    others = [name for name in (SYNCHRONOUS, LARGE_BATCH, LOCAL, DILOCO) if name in rows]
    if SPARSE not in rows or not others:
        return []
    log = rows[SPARSE]
    gaps = ", ".join(f"{gap(log[-1], rows[name][-1])} against {name}" for name in others)
    return [
        f"{SPARSE} sends {bits(config, config.method(SPARSE), log):.3f} bits per weight and round; "
        f"its validation loss is {gaps}."
    ]


def gap(row: Row, base: Row) -> str:
    """``"+2.2 %"``."""
    return f"{100 * (row['val_loss'] / base['val_loss'] - 1):+.1f} %"


def one_in(part: float, whole: float) -> str:
    """``"1 / 49.9"``."""
    return "none sent" if not part else "1" if part == whole else f"1 / {whole / part:.1f}"


def exchanged(config: Config, log: Sequence[Row]) -> int:
    """Bytes sent, without the all-reduce of each f32 that is only for the log."""
    if any(row["bytes_per_step"] == 0 for row in log):  # silent steps have no such all-reduce
        return log[-1]["bytes_sent"]
    logged = sum(name in row for row in log for name in ("loss", "grad_norm", "worker_grad_norm"))
    return log[-1]["bytes_sent"] - round(2 * (config.workers - 1) / config.workers * 4 * logged)


def num_exchanges(log: Sequence[Row]) -> int:
    """Number of exchanges of the whole model or of a fragment."""
    named = [key for key in log[-1] if key.startswith("branch.")]
    return round(sum(row[key] for row in log for key in named)) if named else len(log)


def bits(config: Config, method: Method, log: Sequence[Row]) -> float:
    """Bits for a weight in one worker's message.

    A worker sends its message K - 1 times in an all-gather, and 2 (K - 1) / K times its size in an
    all-reduce.
    """
    num_messages = (config.workers - 1) * (1 if method.sparse else 2 / config.workers)
    num_rounds = num_exchanges(log) / max(1, method.num_fragments)
    num_weights = num_messages * num_rounds * config.model.num_params
    return 8 * exchanged(config, log) / num_weights if num_weights else 0.0


def exchange_seconds(config: Config, method: Method, log: Sequence[Row]) -> float:
    """Predicted (not measured) time of the exchanges over the link, without overlap."""
    link = Link(config.link_ms / 1e3, config.link_mbit * 1e6 / 8)
    num_hops = collective_cost(
        "all_gather" if method.sparse else None, config.workers, 1, None, link
    ).num_hops
    latency = num_exchanges(log) * num_hops * link.latency
    return latency + exchanged(config, log) / link.bandwidth


def plot(config: Config, rows: Rows, path: Path, title: str) -> None:
    """Each method's final validation loss, and the bytes that it sent; baselines are gray."""
    from matplotlib.ticker import EngFormatter, LogLocator

    figure, ((loss, sent),) = make_panels(1, 2, 1.2 + 0.36 * len(rows), sharey=True)
    names, ends = list(rows), [log[-1] for log in rows.values()]
    colours = [GREY if name.startswith(SYNCHRONOUS) else colour_of(0) for name in names]
    losses, sizes = ([end[key] for end in ends] for key in ("val_loss", "bytes_sent"))
    loss.scatter(losses, names, c=colours, zorder=3)
    sent.barh(names, sizes, color=colours, height=0.6, log=min(sizes) > 0)
    blank = {"color": "white", "pad": 0.5}  # behind a label, so that no line crosses it
    for name, x, size in zip(names, losses, sizes, strict=True):
        for panel, at, text in ((loss, x, f"{x:.3f}"), (sent, size, format_bytes(size))):
            panel.annotate(
                text, (at, name), (6, 0), textcoords="offset points", va="center", bbox=blank
            )
    if SYNCHRONOUS in rows:
        loss.axvline(rows[SYNCHRONOUS][-1]["val_loss"], color=GREY, linewidth=1)
    spread = max(losses) - min(losses) or 0.1
    loss.set(
        xlabel="validation loss, nats per byte",
        xlim=(min(losses) - spread / 8, max(losses) + spread / 2),
    )
    sent.set(xlabel="bytes sent per device", xlim=(min(sizes) / 3, 30 * max(sizes) + 1))
    if min(sizes) > 0:
        sent.xaxis.set_major_locator(LogLocator(numticks=4))
    sent.xaxis.set_major_formatter(EngFormatter("B"))
    loss.invert_yaxis()
    loss.tick_params(axis="y", labelsize=FONT)
    figure.suptitle(title, fontsize=FONT + 1, parse_math=False)
    write_figure(figure, path, dpi=110)
