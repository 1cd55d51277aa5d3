"""The times of a step that ``jdml choose`` predicts, beside those that ``time_to_loss`` measured.

    python -m benchmarks.time_to_loss.predictions runs/time_to_loss/{images,text}.json

The prediction gets what a user would give: the parameters, the workers, the link's rate, and the
time of a step that exchanges nothing. The links have no latency, and encoding is left out.
"""

import statistics
import sys
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from benchmarks.time_to_loss.results import Results
from benchmarks.time_to_loss.worker import Setting
from jdml.communicate import Link, codecs
from jdml.plan import choose
from jdml.plan.choose.measured import MeasuredMethod
from jdml.plan.choose.rank import estimate

_CODECS = {"int8": codecs.int8(), "int4": codecs.int4(), "int2": codecs.int2()}


class Prediction(NamedTuple):
    """The seconds of a step; the measured ones are the median of the seeds."""

    setting: Setting
    library: str
    rate: float
    predicted: float
    measured: float

    @property
    def error(self) -> float:
        """Negative if the prediction is too short."""
        return self.predicted / self.measured - 1


def method_of(setting: Setting) -> MeasuredMethod | None:
    """What the cost model needs to know; None for PyTorch, and for what it does not cover."""
    if setting.program != "jdml" or setting.rank or setting.warm_up:
        return None
    codec = _CODECS.get(setting.codec or setting.method)
    return MeasuredMethod(setting.label, "", 0.0, "", codec, every=setting.period or 1)


def predictions(results: Results) -> Iterator[Prediction]:
    """One for each method, library and limited link."""
    seconds = defaultdict(list)
    for run in results.runs + results.short_runs:
        seconds[run.setting, run.library, run.rate].append(run.seconds_per_step)
    for (setting, library, rate), measured in seconds.items():
        if rate is not None and (method := method_of(setting)) is not None:
            link, alone = Link(0.0, rate * 1e6 / 8), results.step_seconds[library]
            network = choose.Setting(results.workers, results.parameters, link, alone)
            predicted = estimate(method, network, max_loss_gap=0.0).seconds
            yield Prediction(setting, library, rate, predicted, statistics.median(measured))


def main(files: list[str]) -> None:
    """Prints a table and a summary for each file."""
    for results in (Results.read(Path(file)) for file in files):
        if not (found := list(predictions(results))):
            sys.exit(f"The results of {results.comparison} have no method that jdml choose covers.")
        print(f"## {results.comparison}\n")
        print("| method | library | Mbit/s | predicted ms | measured ms | error |")
        print("|---|---|---:|---:|---:|---:|")
        for x in found:
            times = f"{1e3 * x.predicted:.1f} | {1e3 * x.measured:.1f} | {x.error:+.0%}"
            print(f"| {x.setting.label} | {x.library} | {x.rate:g} | {times} |")
        errors = [x.error for x in found]
        print(
            f"\nThe errors range from {min(errors):+.0%} to {max(errors):+.0%}; their median size "
            f"is {statistics.median(map(abs, errors)):.0%}.\n"
        )


if __name__ == "__main__":
    main(sys.argv[1:] or sys.exit(__doc__))
