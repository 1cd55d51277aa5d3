"""Memory, time and validation loss of fine-tuning with adapters, for each ``--frozen-dtype``.

    python -m benchmarks.frozen_dtype [options of experiments/fine_tune/run.py]

Each dtype is one run of the fine-tuning program in a process of its own, from loading the model to
saving it, with the same documents and seed. Memory is the peak of the process, so the table is for
CPUs; ``tests/gpu/test_adapters.py`` has the memory of a GPU.
"""

import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import NamedTuple, get_args

from rich.table import Table

from benchmarks.harness.machine import console_of_tables, machine
from jdml.models.pretrained.quantized_shapes import FrozenDtype

PROGRAM = Path(__file__).parents[2] / "experiments/fine_tune/run.py"
OPTIONS = """
--model HuggingFaceTB/SmolLM2-360M-Instruct --simulate 1 --batch 1 --seq-len 256 --steps 12
--eval-batches 16 --remat dots --codec none --samples 0 --save-every 0 --save-dtype base
"""


class Result(NamedTuple):
    """One run: peak bytes, processor seconds, and the validation loss in nats per token."""

    peak: int
    seconds: float
    before: float
    after: float


def measure(frozen_dtype: str, options: list[str]) -> Result:
    """Runs the program once; its output goes to the standard error."""
    with tempfile.TemporaryDirectory() as out:
        command = [sys.executable, str(PROGRAM), *OPTIONS.split(), *options]
        command += ["--frozen-dtype", frozen_dtype, "--out", out]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
            for line in process.stdout or ():
                print(line, end="", file=sys.stderr)
                if line.startswith("before: val_loss"):
                    before = float(line.split()[2].rstrip(","))
            _, status, usage = os.wait4(process.pid, 0)
        if status:
            sys.exit(f"the run in {frozen_dtype} failed")
        last = json.loads(Path(out, "metrics.jsonl").read_text().splitlines()[-1])
    peak = usage.ru_maxrss * (1 if sys.platform == "darwin" else 1024)
    return Result(peak, usage.ru_utime + usage.ru_stime, before, last["val_loss"])


def main(options: list[str]) -> None:
    """Prints the table."""
    results = {name: measure(name, options) for name in get_args(FrozenDtype)}
    table = Table("frozen dtype", "peak GB", "processor s", "loss before", "after", "of float32")
    for name, (peak, seconds, before, after) in results.items():
        change = after / results["float32"].after - 1
        cells = f"{peak / 1e9:.2f} {seconds:.0f} {before:.3f} {after:.3f} {change:+.1%}"
        table.add_row(name, *cells.split())
    console_of_tables().print(table, machine("jax"), sep="\n")


if __name__ == "__main__":
    main(sys.argv[1:])
