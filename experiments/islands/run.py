"""Three islands on different meshes train one model; one is killed, and one joins late.

python experiments/islands/run.py --help
"""

import contextlib
import json
import os
import runpy
import shlex
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

if __name__ == "__main__":
    runpy.run_path(str(Path(__file__).parents[1] / "start.py"), {"script": __file__}, "__main__")


from experiments.hosts import require_one_host
from experiments.islands.config import Config
from jdml.cli.main import main as jdml
from jdml.islands.job import Job
from jdml.runtime import storage

MODEL = "--model.num-layers 2 --model.embed-dim 64 --model.head-dim 16 --model.mlp-dim 192"
MESHES = {
    "home": "--simulate 1",
    "spot": "--simulate 2 --mesh.data 2 --mesh.model 1",
    "late": "--simulate 2 --mesh.data 1 --mesh.model 2",
}
BATCH = 16
BASELINES = {"alone": BATCH, "doubled": 2 * BATCH}
"""The batches of two plain jobs that take as many steps as the islands.

Two islands are at work on average, so twice the batch gives about as many tokens as theirs.
"""


class Islands:
    """Runs ``jdml train`` once for each island, as three machines would."""

    def __init__(self, config: Config, folder: Path) -> None:
        self._config, self._folder, self.store = config, folder, folder / "store"
        self._deadline = time.monotonic() + config.timeout
        self._running: dict[str, subprocess.Popen[bytes]] = {}

    def start(self, name: str) -> None:
        """Prints the command of an island or of a baseline, and starts it."""
        config = self._config
        mesh = MESHES["home" if name in BASELINES else name]
        batch = BASELINES.get(name, BATCH)
        arguments = [
            *f"train {MODEL} {mesh} --batch {batch} --seq-len 64 --sample-tokens 0".split(),
            *f"--steps {config.steps} --eval-every {5 * config.every}".split(),
            *("--out", str(self._folder / name)),
        ]
        if name not in BASELINES:
            arguments += [
                *("--islands.store", str(self.store)),
                *f"--islands.name {name} --islands.every {config.every}".split(),
                *f"--islands.min 2 --islands.grace {config.grace:g}".split(),
            ]
        print(f"$ jdml {shlex.join(arguments)} &", flush=True)
        environment = {
            "JAX_PLATFORMS": "cpu",
            # An island that is started again reads its compiled programs from this cache.
            "JAX_COMPILATION_CACHE_DIR": str(self._folder / "compiled" / name),
            "JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS": "0",
        }
        with (self._folder / f"{name}.log").open("a") as log:
            self._running[name] = subprocess.Popen(
                [sys.executable, "-m", "jdml", *arguments],
                stdout=log,
                stderr=subprocess.STDOUT,
                env=os.environ | environment,
            )

    def kill(self, name: str) -> None:
        """Ends an island with SIGKILL."""
        process = self._running.pop(name)
        process.kill()
        process.wait()

    def close(self) -> None:
        """Kills all that still run."""
        for name in list(self._running):
            self.kill(name)

    def wait_for_step(self, step: int) -> int:
        """Waits until a round has brought the job to this step; returns the job's step."""
        self._wait(lambda: (self.store / "run.json").exists())
        job = Job.open(self.store)
        self._wait(lambda: job.newest_record().step >= min(step, self._config.steps))
        record = job.newest_record()
        print(f"Round {record.round} is committed, at step {record.step}.", flush=True)
        return record.step

    def wait_for_end(self) -> None:
        """Waits until all have ended."""
        self._wait(lambda: all(x.poll() == 0 for x in self._running.values()))

    def _wait(self, is_done: Callable[[], bool]) -> None:
        while not is_done():
            for name, process in self._running.items():
                if process.poll():
                    log = self._folder / f"{name}.log"
                    last = log.read_text(errors="replace").strip().rpartition("\n")[2]
                    raise RuntimeError(f"{name} ended with status {process.poll()} ({log}): {last}")
            if time.monotonic() > self._deadline:
                raise RuntimeError(f"--timeout has passed; the logs are in {self._folder}.")
            time.sleep(0.1)


def show(*arguments: object) -> None:
    """Prints a command of jdml, and runs it."""
    words = list(map(str, arguments))
    print(f"\n$ jdml {shlex.join(words)}", flush=True)
    jdml(words)
    print(flush=True)


def comeback(job: Job, name: str) -> str:
    """A line on the rounds to which an island has contributed since it was started again."""
    rounds = [r.round for r in job.records() for x in r.changes if x.name == name and x.life > 1]
    if not rounds:
        return f"The job ended while {name} was starting again; more --rounds give it time."
    return f"{name} was back in round {rounds[0]}, and delivered {len(rounds)} more changes."


def final_validation_loss(run: Path) -> float:
    """The last validation loss in the report of a job."""
    rows = map(json.loads, (run / "report/metrics.jsonl").read_text().splitlines())
    return [row["val_loss"] for row in rows if row.get("val_loss") is not None][-1]


def main(config: Config) -> None:
    """Trains, and then looks at the store."""
    require_one_host("starts its own jobs", instead="local_sgd")
    if storage.scheme_of(config.out):
        raise ValueError(f"--out {config.out}: the demonstration needs a folder of this machine.")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # so that the islands also end
    config.out.mkdir(parents=True, exist_ok=True)
    folder = Path(tempfile.mkdtemp(prefix="job-", dir=config.out))
    with contextlib.closing(Islands(config, folder)) as islands:
        islands.start("home")
        islands.start("spot")
        islands.wait_for_step(1)
        islands.start("late")
        killed = islands.wait_for_step(2 * config.steps // 5)
        print("spot is killed with SIGKILL.")
        islands.kill("spot")
        islands.wait_for_step(killed + 3 * config.every)
        show("islands", "status", islands.store)
        islands.start("spot")
        islands.wait_for_end()
        print("For comparison, two plain jobs take as many steps, one with twice the batch.")
        for name in BASELINES:
            islands.start(name)
        islands.wait_for_end()
    print(comeback(Job.open(islands.store), "spot"))
    show("islands", "status", islands.store, "--picture", config.out / "islands.png")
    show("islands", "verify", islands.store)
    show("islands", "export", islands.store, "--out", folder / "model")
    show("generate", folder / "model", "def ", "--tokens", 60)
    losses = {name: final_validation_loss(folder / name) for name in ("home", *BASELINES)}
    print(
        f"Validation loss after {config.steps} steps: {losses['home']:.3f} for the islands, "
        f"{losses['alone']:.3f} for one job alone, {losses['doubled']:.3f} with twice its batch."
    )
    print(f"Wrote to {config.out}: islands.png, and {folder.name} with the store, logs and model")
