"""Seconds to a validation loss over slow links: ``jdml.Trainer`` beside PyTorch.

    python -m benchmarks.time_to_loss    # needs root on Linux, PyTorch and dataset-fashion-mnist
    python -m benchmarks.time_to_loss --comparisons images --only "jdml int8" --seeds 1 --rates 1000

Two processes, each with one core and a link of its own, train an MLP on images or a transformer on
text. All methods of a seed have the same initial weights and batches, and take turns. A short run
compiles each method. Every later run goes over the limited link until it reaches the goal. Its
clock runs between validations; the steps before the first one count at the later ones' pace.

The clock waits for all pending work, and the slower process counts. Both libraries run under
``SCHED_BATCH``. PyTorch's int8 hooks are left out, because they do not run over Gloo unmodified. On
text, a method that lags continues at the final learning rate for up to 128 more steps.

``--do tune`` repeats the tuning.
"""

import dataclasses
import itertools
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Literal

import tyro

from benchmarks.harness.driver import skipped_without_links
from benchmarks.harness.machine import machine
from benchmarks.harness.namespaces import linked_workers
from benchmarks.time_to_loss import report
from benchmarks.time_to_loss.images import ImageTask
from benchmarks.time_to_loss.results import Results
from benchmarks.time_to_loss.settings import COMPARISONS, TUNING_SEED, Comparison
from benchmarks.time_to_loss.task import NUM_WORKERS
from benchmarks.time_to_loss.testbed import Testbed
from benchmarks.time_to_loss.text import TextTask
from benchmarks.time_to_loss.worker import Setting
from jdml.text import read_corpus

NO_GOAL = 0.0
"""A loss that no run reaches."""


@dataclasses.dataclass(frozen=True)
class Options:
    """Time to a validation loss."""

    comparisons: tuple[Literal["images", "text"], ...] = ("images", "text")
    do: Literal["measure", "tune", "report"] = "measure"
    """tune tries all settings with the seed 0 and no limit; report reads the results in --out."""
    only: tuple[str, ...] = ()
    """Keeps the methods whose names begin so, such as "jdml" or "torch PowerSGD"."""
    rates: tuple[float, ...] = (200, 1000)
    """Mbit/s of each link."""
    seeds: tuple[int, ...] = (1, 2, 3)
    torch_python: str = sys.executable
    """The interpreter that has PyTorch."""
    jdml_pythons: tuple[str, ...] = (sys.executable,)
    """Interpreters with different versions of JAX, which take turns."""
    out: Path = Path("runs/time_to_loss")
    """Folder for the picture, and for the results of each comparison."""
    images: ImageTask = dataclasses.field(default_factory=ImageTask)
    text: TextTask = dataclasses.field(default_factory=TextTask)

    def task(self, comparison: str) -> ImageTask | TextTask:
        """The task of a comparison."""
        return {"images": self.images, "text": self.text}[comparison]

    def chosen(self, settings: Sequence[Setting]) -> list[Setting]:
        """Those that ``only`` keeps."""
        return [x for x in settings if f"{x.program} {x.label}".startswith(self.only or "")]


def goal_of(testbed: Testbed, comparison: Comparison, seed: int) -> float:
    """The loss to reach, for which the comparison may need an exact run."""
    task = testbed.task
    if comparison.exact is None:
        return task.goal
    (exact,) = testbed.run(comparison.exact, None, seed, NO_GOAL, task.steps)
    return (1 + task.tolerance) * exact.curve[-1].loss


def tune(testbed: Testbed, comparison: Comparison, options: Options) -> str:
    """The table of all settings that tuning tries."""
    goal, tried = goal_of(testbed, comparison, TUNING_SEED), options.chosen(comparison.tried)
    return report.tuning_table([x for y in tried for x in testbed.run(y, None, TUNING_SEED, goal)])


def measure(testbed: Testbed, name: str, options: Options) -> Iterator[Results]:
    """Runs each method with each seed at each rate; yields the results so far after each run."""
    comparison, task = COMPARISONS[name], testbed.task
    timed, paced = options.chosen(comparison.timed), options.chosen(comparison.paced)
    parameters = sum(x.size for x in task.first_weights(TUNING_SEED).values())
    results, short = Results(name, machine(), parameters, NUM_WORKERS), 2 * task.eval_every
    for setting in timed + paced:  # compiles all that a run needs
        testbed.run(setting, None, TUNING_SEED, NO_GOAL, short)
    if any(setting.program == "jdml" for setting in timed + paced):
        for library, crew in testbed.crews("jdml").items():
            results.step_seconds[library] = max(crew.ask("step_seconds"))
    for seed in options.seeds:
        goal = goal_of(testbed, comparison, seed)
        for rate, setting in itertools.product(options.rates, timed):
            results.runs.extend(testbed.run(setting, rate, seed, goal))
            yield results
    for rate, setting in itertools.product(options.rates, paced):
        results.short_runs.extend(testbed.run(setting, rate, TUNING_SEED, NO_GOAL, short))
        yield results


def show(options: Options) -> None:
    """Prints the tables of the stored results, and draws them."""
    stored = [Results.read(options.out / f"{name}.json") for name in options.comparisons]
    for results in stored:
        alone = ", ".join(f"{1e3 * x:.1f} ms ({name})" for name, x in results.step_seconds.items())
        print(
            f"## {results.comparison}",
            f"{results.parameters:,} parameters. {results.machine}.",
            report.times_table(results.runs),
            "Speedup of jdml over PyTorch:",
            report.ratios_table(results.runs, COMPARISONS[results.comparison].pairs),
            f"A step of `jax.jit` that exchanges nothing: {alone or 'not measured'}.",
            report.paces_table(results.runs + results.short_runs),
            sep="\n\n",
            end="\n\n",
        )
    report.draw(stored, options.out / "time_to_loss.png")


def prepare(name: str, options: Options) -> None:
    """Ends the program if a comparison lacks its images or methods; writes the default text."""
    comparison, data = COMPARISONS[name], options.task(name).data
    settings = comparison.tried if options.do == "tune" else comparison.timed
    if not options.chosen(settings):
        names = "; ".join(dict.fromkeys(f"{x.program} {x.label}" for x in settings))
        sys.exit(f"--only keeps no method of the comparison {name}, which has: {names}.")
    if name != "text" and not data.is_dir():
        sys.exit(
            f"There is no folder {data}; install Debian's package dataset-fashion-mnist, or pass "
            "the folder of its four files as --images.data."
        )
    if name == "text" and not data.is_file():
        if data != TextTask.data:
            sys.exit(f"There is no file {data}; --text.data takes a file with lines of text.")
        data.parent.mkdir(parents=True, exist_ok=True)
        data.write_bytes(read_corpus().tokens.tobytes())


def main(options: Options) -> None:
    """Measures or tunes, prints the tables, and draws."""
    if options.do == "report":
        return show(options)
    for name in options.comparisons:
        prepare(name, options)
    options.out.mkdir(parents=True, exist_ok=True)
    pythons = {"jdml": options.jdml_pythons, "torch": (options.torch_python,)}
    for name in options.comparisons:
        with (
            linked_workers(NUM_WORKERS) as workers,
            Testbed(options.task(name), workers, pythons) as testbed,
        ):
            if options.do == "tune":
                print(tune(testbed, COMPARISONS[name], options))
                continue
            for results in measure(testbed, name, options):
                results.write(options.out / f"{name}.json")
    if options.do == "measure":
        show(options)


if __name__ == "__main__":
    with skipped_without_links():
        main(tyro.cli(Options))
