"""The picture of the memory benchmark: one bar for each way to train Llama 3 8B."""

from collections.abc import Mapping
from pathlib import Path

from matplotlib.figure import Figure

from jdml.train.monitor.report import write_figure

OF_AN_H100 = 80 * 2**30 / 1e9

LABELS = {
    "scan-jit": "unmodified model, jax.jit with sharded weights",
    "scan-hand_dots": "edited by hand*, results of matmuls kept",
    "scan-custom": "unmodified model, jdml.jit with donation",
    "scan-hand_full": "edited by hand*, all layers recomputed",
    "scan-full": 'unmodified model, jdml.Trainer(remat="full")',
}


def draw(gigabytes: Mapping[str, float], path: Path) -> None:
    """Draws the memory of a GPU, which is given for each row of the benchmark."""
    if missing := [row for row in LABELS if row not in gigabytes]:
        raise SystemExit(f"--picture: some results are missing; add --rows {' '.join(missing)}")
    sizes = [gigabytes[row] for row in LABELS]
    colors = ["C0" if "jdml" in label else "0.7" for label in LABELS.values()]
    figure = Figure(figsize=(8.5, 3.6), layout="constrained")
    figure.suptitle("Llama 3 8B with scanned layers on eight H100s, 4,096 tokens per GPU")
    edits = "* jax.jit with jax.checkpoint, cuDNN's attention and sharding constraints"
    figure.supxlabel(edits, x=0.01, ha="left", fontsize="medium", color="0.3")
    axes = figure.subplots()
    axes.bar_label(axes.barh(list(LABELS.values()), sizes, 0.65, color=colors), fmt=" %.1f GB")
    axes.axvline(OF_AN_H100, color="0.3", linestyle="--", linewidth=1)
    axes.text(OF_AN_H100, len(sizes) - 1, "  the memory of an H100", color="0.3", va="center")
    axes.set(xlabel="GB per GPU, from the compiled step; nothing ran on a GPU", xmargin=0.2)
    axes.invert_yaxis()
    axes.tick_params(left=False)
    axes.spines[["top", "right"]].set_visible(False)
    path.parent.mkdir(parents=True, exist_ok=True)
    write_figure(figure, path, dpi=130)
