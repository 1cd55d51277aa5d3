"""Ranks training methods: ``jdml choose runs/mine --bandwidth 0.2 --workers 16``."""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Literal

from rich import box
from rich.console import Console
from rich.table import Table

from jdml.plan.choose.assumptions import assumptions, link_of
from jdml.plan.choose.from_run import MeasuredRun, read_run
from jdml.plan.choose.measured import Task
from jdml.plan.choose.program import program_for
from jdml.plan.choose.rank import Estimate, Setting, best, rank
from jdml.recipes import options
from jdml.recipes.options import Count, NewFile, NotNegative, Positive, Within
from jdml.recipes.parse.fields import POSITIONAL, spelled
from jdml.runtime.wording import format_bytes

_BYTES_WITH_ADAM = 12
"""A parameter and its two moments, in float32."""


@dataclass(frozen=True)
class Options(options.Options):
    """Ranks training methods on a network, by a model of their time and by measured losses."""

    workers: Count | None = None
    """Data-parallel workers; each may have several devices. By default the run's, or 8."""
    parameters: Annotated[float, Within(least=1, most=1e15)] | None = None
    """Parameters that each worker exchanges, such as 1e9. By default the run's, or 1e8."""
    bandwidth: Positive | None = None
    """Gbit/s that each worker can send, and receive at the same time; by default 1."""
    latency: NotNegative | None = None
    """Milliseconds from one worker to another; by default 1."""
    step_seconds: Positive | None = None
    """Time in which a worker computes a step, without any exchange. By default the run's, or 1."""
    steps: Count | None = None
    """Length of the run. By default that of a command's run, or 10000."""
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
    task: Task | None = None
    """Selects the measured losses: a fine-tuning tolerates more compression and local steps."""
    gradient_bytes: Literal[2, 4] | None = None
    """Bytes of a number in a plain optimizer's exchange: 2 on GPUs in bfloat16; by default 4."""
    run: Annotated[Path | None, POSITIONAL] = None
    """Optional: a short run of your model, from Trainer.fit, jdml train or jdml finetune."""
    run_bandwidth: Positive | None = None
    """Gbit/s of the link that this run had. The time of its exchanges is then subtracted."""


def main(options: Options) -> None:
    run = None if options.run is None else read_run(options.run)
    assumed = assumptions(vars(options), run)
    values = {name: x.value for name, x in assumed.items()}
    setting = Setting(
        values["workers"],
        round(values["parameters"]),
        link_of(assumed),
        values["step_seconds"],
        values["steps"],
        options.jitter,
        options.slow_worker,
        options.codec_rate * 1e9 or None,
        values["task"],
        values["gradient_bytes"],
    )
    ranked = rank(setting, options.max_loss / 100)
    console = Console(highlight=False, markup=False)
    if not console.is_terminal:  # a file or a pipe has no width
        console.width = 120
    chosen = best(ranked)
    for name, (value, source) in assumed.items():
        shown = f"{value:.3g}" if isinstance(value, float) else value
        console.print(f"{f'--{spelled(name)} {shown}':<24} {source}", soft_wrap=True)
    console.print(_table(ranked))
    for line in _notes(setting, chosen, run):
        console.print(line, soft_wrap=True)
    if chosen is not ranked[0]:
        faster = ranked[0].method.name
        console.print(f"{faster} is hardly faster, and changes training more.", soft_wrap=True)
    console.print(f"\nTake {chosen.method.name}: {chosen.method.code}\n", soft_wrap=True)
    console.print(program_for(chosen.method, setting.workers), end="", soft_wrap=True)
    if options.map is not None:
        from jdml.plan.choose.picture import draw

        draw(setting, options.max_loss / 100, options.map)


def _notes(setting: Setting, chosen: Estimate, run: MeasuredRun | None) -> list[str]:
    """Returns caveats about the costs and effects that the table omits."""
    lines = [
        "The losses were measured on other models, so compare a short run with exact training."
    ]
    if setting.codec_rate is None:
        lines.append("The times leave out encoding, unless you give --codec-rate.")
    if chosen.method.every > 1:
        lines.append(
            "The times assume local_steps=True; the Trainer enables it, or reports why it cannot."
        )
    if chosen.exchange_seconds and chosen.method.kind == "synchronous":
        size = run.state_bytes if run else _BYTES_WITH_ADAM * setting.parameters
        seconds = size / setting.link.bandwidth
        state = "a worker's state" if chosen.method.every > 1 else "the state"
        lines.append(
            f"Checkpoints are not included: on this link, sending {state} of "
            f"{format_bytes(size)}{'' if run else ', with Adam,'} takes as long as the exchanges "
            f"of {seconds / chosen.exchange_seconds:.0f} steps."
        )
    return lines


def _table(found: list[Estimate]) -> Table:
    exact = next(estimate for estimate in found if estimate.method.name == "exact")
    table = Table(
        title="Predicted seconds of an average step; measured loss above exact training's",
        box=box.SIMPLE_HEAD,
    )
    right_aligned = ("computation", "exchange", "of exact", "loss")
    for name in ("method", *right_aligned, "measured in", "does not qualify"):
        table.add_column(name, justify="right" if name in right_aligned else "left")
    for estimate, following in zip(found, [*found[1:], None], strict=True):
        table.add_row(
            estimate.method.name,
            f"{estimate.compute_seconds:.3g} s",
            f"{estimate.exchange_seconds:.3g} s",
            f"{estimate.seconds / exact.seconds:.2f} ×",
            f"{estimate.method.loss_gap:+.1%}",
            estimate.method.source,
            estimate.refusal or "",
            # Separate the methods that qualify from the rejected ones.
            end_section=following is not None and not estimate.refusal and bool(following.refusal),
        )
    return table


def command(arguments: Sequence[str] | None = None) -> None:
    options.run(main, Options, prog="jdml choose", arguments=arguments)
