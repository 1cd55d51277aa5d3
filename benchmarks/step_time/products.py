"""The matrix products of a training step alone, in XLA and in PyTorch, on a CPU in f32.

    make bench-peers BENCHMARKS=products

It shows how much of the difference in ``benchmarks.transformer`` is due to the libraries for matrix
products. For every matrix of a layer and for the head there are three: the forward pass, and the
gradients of the input and of the matrix. Each program has its own process, and they alternate. The
time of a step is that of one layer times the number of layers, and that of the head.
"""

import os
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import numpy as np
import tyro
from rich.table import Table

from benchmarks.harness.crew import crew_of, serve
from benchmarks.harness.machine import console_of_tables, machine
from benchmarks.step_time.transformer import SHAPES

_runs: dict[str, Callable[[], Any]] = {}


@dataclass(frozen=True)
class Options:
    """Options of the benchmark."""

    shapes: tuple[str, ...] = tuple(SHAPES)
    """Sizes of the model."""
    rounds: int = 15
    """Timed runs of each program."""


def matrices(name: str) -> dict[str, list[tuple[int, int]]]:
    """The shapes of a layer's matrices, and of the head's."""
    s = SHAPES[name][0]
    queries, keys = s.num_heads * s.head_dim, s.num_kv_heads * s.head_dim
    layer = [(s.embed_dim, queries), (s.embed_dim, keys), (s.embed_dim, keys)]
    layer += [(queries, s.embed_dim), (s.embed_dim, s.mlp_dim), (s.embed_dim, s.mlp_dim)]
    return {"layer": [*layer, (s.mlp_dim, s.embed_dim)], "head": [(s.embed_dim, s.vocab_size)]}


def prepare(name: str, library: str, threads: int) -> None:
    """Prepares the products in one process."""
    _, batch, seq = SHAPES[name]
    random = np.random.default_rng(0)
    for part, shapes in matrices(name).items():
        arrays = [
            [random.random(x, np.float32) for x in ((batch * seq, k), (k, n), (batch * seq, n))]
            for k, n in shapes
        ]
        _runs[part] = (_in_torch if library == "PyTorch" else _in_xla)(arrays, threads)


def _in_xla(arrays: list[list[np.ndarray]], threads: int) -> Callable[[], Any]:
    import jax

    @jax.jit
    def products(arrays: Any) -> Any:
        return [(x @ w, g @ w.T, x.T @ g) for x, w, g in arrays]

    placed = jax.device_put(arrays)
    return lambda: jax.block_until_ready(products(placed))


def _in_torch(arrays: list[list[np.ndarray]], threads: int) -> Callable[[], Any]:
    import torch

    torch.set_num_threads(threads)
    # PyTorch's layers store the matrix transposed.
    placed = [
        [torch.from_numpy(np.ascontiguousarray(a)) for a in (x, w.T, g)] for x, w, g in arrays
    ]
    return lambda: [(x @ w.T, g @ w, g.T @ x) for x, w, g in placed]


def run(part: str) -> float:
    """Seconds of the products of a layer, or of the head."""
    start = time.perf_counter()
    _runs[part]()
    return time.perf_counter() - start


def main(options: Options) -> None:
    """Prints the table."""
    table = Table(title="matrix products of a step")
    for column in ("model", "library", "s", "GFLOP/s"):
        table.add_column(column, justify="right" if column in ("s", "GFLOP/s") else "left")
    for name in options.shapes:
        size, batch, seq = SHAPES[name]
        times = {"layer": size.num_layers, "head": 1}
        work = sum(
            6 * batch * seq * k * n * times[part]
            for part, shapes in matrices(name).items()
            for k, n in shapes
        )
        command = [[sys.executable, "-m", "benchmarks.step_time.products", "--worker"]]
        with crew_of(command) as ours, crew_of(command) as theirs:
            crews = {"PyTorch": theirs, "XLA": ours}
            for library, crew in crews.items():
                crew.ask("prepare", name=name, library=library, threads=os.cpu_count() or 1)
            least = {(library, part): float("inf") for library in crews for part in times}
            for _ in range(options.rounds + 1):
                for library, part in least:
                    (seconds,) = crews[library].ask("run", part=part)
                    least[library, part] = min(least[library, part], seconds)
        for library in crews:
            seconds = sum(least[library, part] * count for part, count in times.items())
            table.add_row(name, library, f"{seconds:.3f}", f"{work / seconds / 1e9:.0f}")
    console = console_of_tables()
    console.print(table)
    console.print(f"{machine('jax', 'torch')}; least of {options.rounds} runs")


if __name__ == "__main__":
    if sys.argv[1:] == ["--worker"]:
        serve({"prepare": prepare, "run": run})
    else:
        main(tyro.cli(Options))
