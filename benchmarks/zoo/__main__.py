"""jdml beside ``jax.jit`` with the same specs and beside a layout by hand; nothing runs.

    python -m benchmarks.zoo
    python -m benchmarks.zoo --gpu h100 --models vit my_package.cases:whisper --top 5

Each step is compiled for eight devices. ``MODULE:FUNCTION`` names a function without arguments that
returns ``(loss_fn, shapes of the parameters, shapes of the batch)``, or a ``benchmarks.zoo.Model``.
``--gpu`` needs JAX's CUDA plugin (``make install-gpu``), but no GPU.
"""

import pkgutil
import sys
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import get_args

import jax
import tyro

from benchmarks.harness.machine import machine
from benchmarks.zoo import ZOO, Model
from benchmarks.zoo.measure import Figures, Variant, measure
from jdml.sharding import gpu_devices, make_mesh

NUM_DEVICES = 8
VARIANTS: tuple[Variant, ...] = get_args(Variant)
UNITS = {"MB sent": (1e6, ",.0f"), "GB": (1e9, ".2f"), "TFLOP": (1e12, ".2f")}


def load(name: str) -> Model:
    """The large size of a model of the zoo, or what ``MODULE:FUNCTION`` returns."""
    if name in ZOO:
        return ZOO[name](large=True)
    if ":" not in name:
        sys.exit(f"--models: expected {', '.join(ZOO)} or MODULE:FUNCTION, got {name}")
    return Model(*pkgutil.resolve_name(name)())


def cells(measured: Mapping[Variant, Figures]) -> list[str]:
    """Bytes sent, memory and operations, each for all variants."""
    values = {variant: (x.sent_bytes, x.memory, x.flops) for variant, x in measured.items()}
    return [
        format(values[variant][column] / unit, form) if variant in values else "-"
        for column, (unit, form) in enumerate(UNITS.values())
        for variant in VARIANTS
    ]


def print_row(row: Iterable[str]) -> None:
    print(f"| {' | '.join(row)} |", flush=True)


def main(
    models: tuple[str, ...] = tuple(ZOO),
    model_axes: tuple[int, ...] = (1, 4),
    gpu: str | None = None,
    folder: Path = Path("runs/zoo"),
    top: int = 0,
) -> None:
    """Prints what a device sends, stores and computes in a step, as tables in Markdown.

    Args:
      models: Names of the zoo, or MODULE:FUNCTION.
      model_axes: Sizes of the axis model; fsdp has the other devices.
      gpu: The chip to compile for, such as h100; by default CPUs.
      folder: Keeps the figures, so that no program is compiled twice.
      top: Number of collectives to list for each program, those with the most bytes.
    """
    loaded = {name: load(name) for name in models}
    folder.mkdir(parents=True, exist_ok=True)
    devices = gpu_devices(gpu, NUM_DEVICES) if gpu else jax.devices()
    titles = [f"{unit}: {variant}" for unit in UNITS for variant in VARIANTS]
    for size in model_axes:
        mesh = make_mesh({"data": 1, "fsdp": -1, "model": size}, devices=devices)
        print_row([f"fsdp={mesh.shape['fsdp']} × model={size}", *titles])
        print("|---|" + "---:|" * len(titles))
        for name, model in loaded.items():
            variants = [x for x in VARIANTS if x != "by-hand" or model.specs_by_hand is not None]
            measured = {variant: measure(model, mesh, variant, folder) for variant in variants}
            print_row([name, *cells(measured)])
            for variant, figures in measured.items():
                for what, sent in sorted(figures.sent.items(), key=lambda pair: -pair[1])[:top]:
                    print(f"    {variant} sends {sent / 1e6:,.0f} MB over {what}")
        print()
    print(machine("jax"))


if __name__ == "__main__":
    jax.config.update("jax_platforms", "cpu")
    jax.config.update("jax_num_cpu_devices", NUM_DEVICES)
    tyro.cli(main)
