"""SDCA and liblinear on one worker: ``taskset -c 0 python -m benchmarks.sdca [--json FILE]``.

The objective is ``(1/n) Σ_i φ(a_i, y_i) + λ/2 |w|²`` with hinge and squared hinge, on dense and
sparse rows, without an intercept. It is minimized by ``sdca`` and by scikit-learn's
``LinearSVC(dual=True)``, to the same relative duality gap. For jdml this is the certificate of the
solver, ``(P(w) - D(α)) / P(w)``. scikit-learn does not return its α, so its gap is computed with
the best known α, which favors scikit-learn. It uses the largest tolerance of a grid with which
this gap is small enough.

Each program has its own process, and they alternate. A time is the minimum processor time of all
runs, from NumPy or SciPy arrays to the fitted weights, because other programs affect this least.
jdml's compilation time, once per process, and its time without placing and checking the data are
listed separately.
"""

import dataclasses
import json
import sys
import time
from pathlib import Path
from typing import Any, NamedTuple

import jax
import numpy as np
import scipy.sparse
import tyro
from rich.table import Table

from benchmarks.harness.crew import Crew, crew_of
from benchmarks.harness.machine import console_of_tables, machine
from jdml.models.linear import LinearProblem, Weights, hinge, l2
from jdml.models.linear.losses import squared_hinge
from jdml.optimize import solve
from jdml.optimize.dual import sdca
from jdml.optimize.dual.gap import dual_value
from jdml.runtime.storage import replace_text

PACKAGES = ("jax", "numpy", "scikit-learn")
TOLERANCES = [10 ** (-e / 3) for e in range(19)]
LOSSES = {"hinge": hinge(), "squared_hinge": squared_hinge()}


class Case(NamedTuple):
    """A data set; ``non_zeros`` per row, None if dense; ``c``: scikit-learn's C, ``λ = 1/Cn``."""

    samples: int
    features: int
    non_zeros: int | None
    c: float

    def __str__(self) -> str:
        kind = "dense" if self.non_zeros is None else f"{self.non_zeros} non-zeros a row"
        return f"{self.samples:,} × {self.features:,}, {kind}, C = {self.c:g}"


CASES = {
    "dense": Case(20_000, 50, None, 0.01),
    "wide": Case(2_000, 500, None, 0.01),
    "sparse": Case(20_000, 5_000, 50, 0.1),
    "large": Case(100_000, 50_000, 50, 0.1),
}


@dataclasses.dataclass
class Options:
    """What to measure.

    Attributes:
      cases: Keys of ``CASES``.
      losses: Keys of ``LOSSES``.
      gap: Relative duality gap to reach.
      tries: Number of runs of each program; the result is the minimum.
      json: File for the results.
    """

    cases: tuple[str, ...] = tuple(CASES)
    losses: tuple[str, ...] = tuple(LOSSES)
    gap: float = 1e-3
    tries: int = 7
    json: Path | None = None


class Figure(NamedTuple):
    """One row of the table, in processor seconds; ``passes`` are those of jdml and of liblinear."""

    case: str
    loss: str
    our_gap: float
    their_gap: float
    their_tol: float
    passes: tuple[int, int]
    ours: float
    solving: float
    theirs: float
    compiling: float

    @property
    def ratio(self) -> float:
        return self.ours / self.theirs


def data(case: Case) -> tuple[Any, np.ndarray]:
    random = np.random.default_rng(0)
    n, d = case.samples, case.features
    if case.non_zeros is None:
        x = random.standard_normal((n, d))
    else:
        size = n * case.non_zeros
        start = np.arange(n + 1) * case.non_zeros
        entries = random.standard_normal(size), random.integers(0, d, size=size), start
        x = scipy.sparse.csr_matrix(entries, shape=(n, d))
        x.sum_duplicates()
    scores = x @ random.standard_normal(d)
    return x, np.where(scores + 0.5 * random.standard_normal(n) > 0, 1.0, -1.0)


def measure(case_name: str, loss: str, options: Options, peer: Crew) -> Figure:
    case = CASES[case_name]
    x, y = data(case)
    strength = 1 / (case.c * case.samples)
    peer.ask("prepare", case=case_name)

    def theirs(tol: float) -> dict[str, Any]:
        (fitted,) = peer.ask("fit", loss=loss, tol=tol)
        return fitted

    def ours(gap: float):
        began = time.process_time()
        problem = LinearProblem(x, y, LOSSES[loss], l2(strength))
        placed = time.process_time()
        found = solve(problem, sdca(), gap, 5000, progress=False)
        np.asarray(found.params.w)
        end = time.process_time()
        return end - began, end - placed, problem, found

    _, _, problem, best = ours(0.01 * options.gap * strength)
    compiling = best.compile_seconds
    # The gap is relative to the minimum, which is known here to within a per cent.
    _, _, problem, best = ours(0.01 * options.gap * best.value)
    dual = float(jax.jit(dual_value)(problem, best.state.alpha, best.state.u))

    def their_gap(fitted: dict[str, Any]) -> float:
        value = float(problem.value(Weights(np.asarray(fitted["w"]))))
        return (value - dual) / value

    tol = next((tol for tol in TOLERANCES if their_gap(theirs(tol)) <= options.gap), TOLERANCES[-1])
    our_times, solving, their_times = [], [], []
    for _ in range(options.tries):
        fitted = theirs(tol)
        their_times.append(fitted["seconds"])
        seconds, of_it, _, found = ours(options.gap * best.value)
        our_times.append(seconds)
        solving.append(of_it)
    return Figure(
        str(case),
        loss,
        found.certificate / found.value,
        their_gap(fitted),
        tol,
        (found.num_steps, fitted["passes"]),
        min(our_times),
        min(solving),
        min(their_times),
        compiling,
    )


def main(options: Options) -> None:
    jax.config.update("jax_enable_x64", True)
    jax.config.update("jax_enable_compilation_cache", False)
    for name, known in ((options.cases, CASES), (options.losses, LOSSES)):
        unknown = set(name) - set(known)
        if unknown:
            raise SystemExit(
                f"unknown names: {', '.join(sorted(unknown))}; expected some of {', '.join(known)}"
            )
    with crew_of([[sys.executable, "-m", "benchmarks.linear_models.sdca_peer"]]) as peer:
        figures = [
            measure(case, loss, options, peer) for case in options.cases for loss in options.losses
        ]
    table = Table(
        title=f"SDCA and liblinear, f64, to a relative duality gap of {options.gap:g}",
        caption=f"passes: ours, theirs\n{machine(*PACKAGES)}",
    )
    columns = "rows", "loss", "gap", "theirs", "passes", "ms", "of it solving", "theirs", "ratio"
    for column in (*columns, "compile, s"):
        table.add_column(column, justify="left" if column in ("rows", "loss") else "right")
    for f in figures:
        table.add_row(
            f.case,
            f.loss,
            f"{f.our_gap:.0e}",
            f"{f.their_gap:.0e}",
            f"{f.passes[0]}, {f.passes[1]}",
            f"{1e3 * f.ours:.1f}",
            f"{1e3 * f.solving:.1f}",
            f"{1e3 * f.theirs:.1f}",
            f"{f.ratio:.2f}",
            f"{f.compiling:.1f}",
        )
    console_of_tables().print(table)
    if options.json is not None:
        content = {
            "machine": machine(*PACKAGES),
            "options": {k: str(v) for k, v in dataclasses.asdict(options).items() if k != "json"},
            "rows": [f._asdict() | {"ratio": f.ratio} for f in figures],
        }
        options.json.parent.mkdir(parents=True, exist_ok=True)
        replace_text(options.json, json.dumps(content, indent=1) + "\n")


if __name__ == "__main__":
    main(tyro.cli(Options, description=__doc__))
