"""Runs a short version of every experiment and writes one HTML page with the results.

python experiments/report.py --help
"""

import base64
import dataclasses
import html
import re
import subprocess
import sys
import time
from pathlib import Path
from typing import Annotated, NamedTuple

from jdml.recipes.options import Among, Folder, Options, run
from jdml.runtime.storage import replace_text

ROOT = Path(__file__).parents[1]

# Options of the short versions, which show the effect of an experiment but not its exact figures.
# Those that compare times to a target last until their baseline has reached it.
SHORT = {
    "your_model": "--steps 100",
    "pretrained": "--epochs 2",
    "own_loop": "--steps 40 --kill-after 25",
    "train_lm": "--steps 60 --eval-every 20",
    "fine_tune": "--steps 8 --eval-batches 1",
    "islands": "--rounds 20",
    "aggregation": "--steps 96 --seeds 0",
    "local_sgd": "--quick",
    "gossip": "--seeds 0 --training.steps 60 --averaging.compressed-rounds 1000 "
    "--graphs ring exponential complete",
    "admm": "--seeds 0 --rounds 40 --network.rounds 5",
    "async_admm": "--seeds 0",
    "backup_workers": "--seeds 0 --learning-rate 0.03",
    "pace": "--seeds 0",
    "scale": "--workers 100 --virtual-seconds 160 --events 20000",
    "ensemble": "--seeds 0 --alphas 1 --rounds 4",
    "random_partition": "--seeds 0 --steps 100 --learning-rates 0.1 --backbones 0 0.5 1",
    "linear": "--data digits --max-seconds 2 --methods L-BFGS Newton-CG CoCoA+ Jacobi",
    "one_worker": "--passes 20 --methods accelerated SGD L-BFGS Newton-Cholesky SDCA SDNA",
    "sampling": "--epochs 10 --rounds 20 --steps 2000",
    "threads": "",
    "timeline": "",
    "voting": "--faulty 0 1 3 --steps 100",
}

STYLE = """
body { font: 16px/1.5 system-ui, sans-serif; max-width: 60rem; margin: 2rem auto; padding: 0 1rem; }
pre { overflow-x: auto; font-size: 12px; line-height: 1.3; background: #8881; padding: .8rem; }
img { max-width: 100%; background: white; }
figure { margin: 1.5rem 0; }
figcaption { font: 12px/2 monospace; }
.failed { color: #c22; font-weight: bold; }
:root { color-scheme: light dark; }
"""


@dataclasses.dataclass(frozen=True)
class Config(Options):
    """Runs short versions of all experiments, one after the other, and writes one HTML page."""

    out: Folder = Path("runs/report")
    """Folder for the page, ``index.html``, and for the runs."""
    only: Annotated[tuple[str, ...], Among(tuple(SHORT))] = tuple(SHORT)
    """Experiments to run, such as ``admm gossip``."""


class Result(NamedTuple):
    """The result of one experiment."""

    name: str
    command: str
    seconds: float
    status: int
    text: str
    pictures: list[Path]


def main(config: Config) -> None:
    """Runs the experiments; a failed one is marked as failed and makes the exit status 1."""
    results = []
    for name in config.only:
        results.append(run_one(name, config.out.absolute() / name))
        print(f"{name}: {outcome(results[-1])}\n", flush=True)
        replace_text(config.out / "index.html", page_of(results))
    print(f"Wrote {config.out / 'index.html'}")
    if any(result.status for result in results):
        sys.exit(1)


def run_one(name: str, folder: Path) -> Result:
    """Runs one experiment in its own process, shows its output, and finds its new pictures."""
    folder.mkdir(parents=True, exist_ok=True)
    earlier = _pictures(folder)
    arguments = [f"experiments/{name}/run.py", *SHORT[name].split()]
    command = " ".join(["python", *arguments])
    print(f"$ {command}", flush=True)
    start, lines = time.perf_counter(), []
    with subprocess.Popen(
        [sys.executable, "-u", *arguments, "--out", str(folder)],
        cwd=ROOT,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    ) as process:
        for line in process.stdout or ():
            print(line, end="", flush=True)
            lines.append(line)
    seconds = time.perf_counter() - start
    new = [file for file, _ in _pictures(folder) - earlier]
    # Pictures in deeper folders belong to the single runs of a comparison.
    depth = min((len(file.parts) for file in new), default=0)
    pictures = sorted(file for file in new if len(file.parts) == depth)
    return Result(name, command, seconds, process.returncode, "".join(lines), pictures)


def _pictures(folder: Path) -> set[tuple[Path, int]]:
    return {(file, file.stat().st_mtime_ns) for file in folder.rglob("*.png")}


def outcome(result: Result) -> str:
    """A short summary for the log and the page."""
    how = f"failed with status {result.status}" if result.status else "done"
    return f"{how} after {result.seconds:.0f} s"


def finding_of(name: str) -> str:
    """The finding in the experiment's README, as plain text."""
    text = (ROOT / "experiments" / name / "README.md").read_text(encoding="utf-8")
    finding = re.search(r"\*\*Finding\.\*\*(.*?)\n\n", text, re.DOTALL)
    if finding is None:
        return ""
    return re.sub(r"[*`]|\]\([^)]*\)|\[", "", " ".join(finding[1].split()))


def _is_progress(line: str) -> bool:
    """Whether a line reports unfinished work, as in ``training  3/9`` or ``still compiling``."""
    if count := re.search(r"  (\d+)/(\d+)  ", line):
        return count[1] != count[2]
    return re.search(r"still .*, after \d+ s$", line) is not None


def page_of(results: list[Result]) -> str:
    """One HTML page that needs no other file."""
    parts = [
        "<!doctype html><html lang='en'><meta charset='utf-8'>",
        "<meta name='viewport' content='width=device-width'>",
        f"<title>Experiments</title><style>{STYLE}</style><h1>Experiments</h1>",
        "<p>Each section gives the finding of the full experiment, from its README, and then the "
        "output of a short run, whose figures differ.</p><ul>",
    ]
    for result in results:
        kind = "failed" if result.status else "done"
        link = f"<a href='#{result.name}'>{result.name}</a>"
        parts.append(f"<li>{link}: <span class='{kind}'>{outcome(result)}</span></li>")
    parts.append("</ul>")
    for result in results:
        lines = [line for line in result.text.splitlines() if not _is_progress(line)]
        text = "\n".join(lines[-40:] if result.status else lines)
        parts += [
            f"<h2 id='{result.name}'>{result.name}</h2>",
            f"<p><b>Finding of the full experiment.</b> {html.escape(finding_of(result.name))}</p>",
            f"<pre>{html.escape(result.command)}</pre>",
            f"<p class='{'failed' if result.status else 'done'}'>{outcome(result)}</p>",
        ]
        for picture in result.pictures:
            data = base64.b64encode(picture.read_bytes()).decode()
            name = html.escape(f"{picture.parent.name}/{picture.name}")
            image = f"<img alt='{name}' src='data:image/png;base64,{data}'>"
            parts.append(f"<figure><figcaption>{name}</figcaption>{image}</figure>")
        parts.append(f"<pre>{html.escape(text)}</pre>")
    return "\n".join(parts)


if __name__ == "__main__":
    run(main, Config)
