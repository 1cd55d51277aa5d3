"""Ranks training methods: ``jdml choose --bandwidth 0.2 --workers 16``."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Annotated

from rich import box
from rich.console import Console
from rich.table import Table

from jdml.choose.measured import Task
from jdml.choose.rank import Estimate, Setting, best, rank
from jdml.communicate import Link
from jdml.recipes import options
from jdml.recipes.options import Count, NewFile, NotNegative, Positive, Within


@dataclass(frozen=True)
class Options(options.Options):
    """Ranks training methods on a network, by a model of their time and by measured losses."""

    workers: Count = 8
    """Data-parallel workers; each may have several devices."""
    parameters: Annotated[float, Within(least=1, most=1e15)] = 1e8
    """Number of parameters that each worker exchanges; 1e9 is also accepted."""
    bandwidth: Positive = 1.0
    """Gbit/s that each worker can send, and receive at the same time."""
    latency: NotNegative = 1.0
    """Milliseconds from one worker to another."""
    step_seconds: Positive = 1.0
    """Time in which a worker computes a step, without any exchange."""
    steps: Count = 10_000
    """Length of the run."""
    jitter: NotNegative = 0.0
    """Standard deviation of the logarithm of a worker's step time; 0.5 on a shared machine."""
    slow_worker: Annotated[float, Within(least=1)] = 1.0
    """Factor by which one of the workers is always slower."""
    max_loss: NotNegative = 2.0
    """Per cent by which the final loss may exceed that of exact training."""
    codec_rate: NotNegative = 0.0
    """GB of gradients that a worker encodes per second; 0 ignores the time for encoding."""
    map: NewFile | None = None
    """File for a map of the fastest method over bandwidth and latency (.png, .svg, .pdf)."""
    task: Task = "pre-training"
    """Selects the measured losses: a fine-tuning tolerates more compression and local steps."""


def main(options: Options) -> None:
    setting = Setting(
        options.workers,
        round(options.parameters),
        Link(options.latency * 1e-3, options.bandwidth * 1e9 / 8),
        options.step_seconds,
        options.steps,
        options.jitter,
        options.slow_worker,
        options.codec_rate * 1e9 or None,
        options.task,
    )
    found = rank(setting, options.max_loss / 100)
    console = Console(highlight=False)
    if not console.is_terminal:  # a file or a pipe has no width
        console.width = 120
    console.print(_table(found))
    chosen = best(found).method
    console.print(f"Take {chosen.name}: {chosen.code}", markup=False)
    if options.map is not None:
        from jdml.choose.picture import draw

        draw(setting, options.max_loss / 100, options.map)


def _table(found: list[Estimate]) -> Table:
    exact = next(one for one in found if one.method.name == "exact")
    table = Table(
        title="Predicted seconds of an average step; measured loss above exact training's",
        box=box.SIMPLE_HEAD,
    )
    right = ("computation", "exchange", "of exact", "loss")
    for name in ("method", *right, "measured in", "does not qualify"):
        table.add_column(name, justify="right" if name in right else "left")
    for one, following in zip(found, [*found[1:], None], strict=True):
        table.add_row(
            one.method.name,
            f"{one.compute_seconds:.3g} s",
            f"{one.exchange_seconds:.3g} s",
            f"{one.seconds / exact.seconds:.2f} ×",
            f"{one.method.loss_gap:+.1%}",
            one.method.source,
            one.refusal or "",
            end_section=following is not None and not one.refusal and bool(following.refusal),
        )
    return table


def command(arguments: Sequence[str] | None = None) -> None:
    options.run(main, Options, prog="jdml choose", arguments=arguments)


if __name__ == "__main__":
    command()
