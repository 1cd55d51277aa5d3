"""Draws the plots in docs/images that need no training run: ``python -m docs.draw``.

train_lm.png is ``runs/train_lm/report/loss.png`` of ``make train``.
"""

from pathlib import Path

import numpy as np
from matplotlib import pyplot

from docs.ring_picture import draw_rounds
from jdml.cli.main import main as jdml
from jdml.communicate import topology
from jdml.partition.pipeline import draw, gpipe, interleaved, one_f_one_b, simulate, zero_bubble

DOCS = Path(__file__).parent
IMAGES = DOCS / "images"
PLAN = "plan --model llama3-8b --topology v5e:16x16 --batch 256 --seq 4096 --compile 0"


def main() -> None:
    """Writes each picture with the arguments that its page gives."""
    jdml(["choose", "--map", str(IMAGES / "choose.png")])
    jdml([*PLAN.split(), "--picture", str(IMAGES / "plan.png")])
    topology.draw(topology.torus(2, 4), IMAGES / "graph.png")
    draw_rounds(4, IMAGES / "context.png")
    schedules = [gpipe(), one_f_one_b(), interleaved(2), zero_bubble()]
    draw([simulate(s, num_stages=4, micro_batches=8) for s in schedules], IMAGES / "pipeline.png")
    draw_traffic(IMAGES / "traffic.png")


def draw_traffic(file: Path) -> None:
    """Draws the table "Models without annotations" of benchmarks/gpu_estimates.md."""
    page = (DOCS.parent / "benchmarks/gpu_estimates.md").read_text(encoding="utf-8")
    section = page.partition("# Models without annotations")[2]
    first = next(block for block in section.split("\n\n") if block.startswith("|"))
    table = [line.strip("| ").split(" | ") for line in first.splitlines() if line[:2] == "| "]
    columns = {title: cells for title, *cells in zip(*table, strict=True)}
    names = [name.replace("`", "") for name in columns["model"]]
    plain, own, by_hand = (
        np.array([int(cell.replace(",", "")) for cell in columns[title]])
        for title in ("`jax.jit`", "`fsdp=8`: jdml", "by hand")
    )
    order, rows = np.argsort(own / plain), np.arange(len(names))
    figure, panel = pyplot.subplots(figsize=(8.5, 5.2), layout="constrained")
    panel.hlines(rows, own[order], plain[order], color="0.8", zorder=1)
    panel.scatter(plain[order], rows, 80, "0.6", label="jax.jit, same sharded weights")
    panel.scatter(by_hand[order], rows, 130, "C1", "|", label="annotated by hand")
    panel.scatter(own[order], rows, 30, "C0", label="jdml, without annotations")
    panel.set(xscale="log", ylim=(len(names) - 0.4, -0.6))
    panel.xaxis.set_major_formatter("{x:,.0f}")
    panel.set_xlabel("MB that one GPU sends in a step (logarithmic; less is better)")
    panel.set_yticks(rows, [names[i] for i in order])
    panel.spines[["top", "right"]].set_visible(False)
    figure.legend(loc="outside lower center", ncols=3, frameon=False)
    figure.suptitle("FSDP of the models in benchmarks/zoo, compiled for eight H100s")
    figure.savefig(file, dpi=110)
    pyplot.close(figure)


if __name__ == "__main__":
    main()
